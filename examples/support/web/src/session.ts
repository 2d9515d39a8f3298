// The signed-in user. With `sessionStorage`, each tab can be another one.

const KEY = "support.token";

export type Role = "customer" | "staff";

export interface Session {
  readonly token: string;
  readonly tenant: string;
  /** Id of the user, such as `acme/ada`. */
  readonly user: string;
  readonly isStaff: boolean;
}

export const session = parse(sessionStorage.getItem(KEY));

// A client belongs to one user, so a change of the user loads the page again.
export function signIn(tenant: string, name: string, role: Role) {
  sessionStorage.setItem(KEY, `${tenant}/${name}/${role}`.toLowerCase());
  location.reload();
}

export function signOut() {
  sessionStorage.removeItem(KEY);
  location.replace(location.pathname);
}

/** Returns the name in the id of a user, or of a user's conversation. */
export function nameOf(id: string): string {
  const name = id.split("/")[1] ?? "";
  return name.charAt(0).toUpperCase() + name.slice(1);
}

function parse(token: string | null): Session | undefined {
  const [tenant, name, role] = token?.split("/") ?? [];
  if (!token || !tenant || !name) return undefined;
  return { token, tenant, user: `${tenant}/${name}`, isStaff: role === "staff" };
}
