import { MaculaError } from "./errors.js";

const GUEST_KEY = "macula.guest";

/** Token of this page's guest, where no storage keeps it. */
let unstoredGuest: string | undefined;

/**
 * Returns the token of a guest, for a gateway with `Guests`.
 *
 * @param storage Keeps the guest the same user through a reload. Default: `localStorage`, if there is one.
 */
export function guestToken(storage?: Pick<Storage, "getItem" | "setItem">): string {
  try {
    storage ??= localStorage;
    const token = storage.getItem(GUEST_KEY) ?? newGuestToken();
    storage.setItem(GUEST_KEY, token);
    return token;
  } catch {
    // Node.js has no storage, and a browser may refuse it.
    return (unstoredGuest ??= newGuestToken());
  }
}

/** Returns the name of a session. It only has to differ from the user's other ones, so it is no secret. */
export function sessionName(): string {
  // React Native has no `crypto`.
  if (typeof crypto !== "undefined") return secret();
  return hex(Uint8Array.from({ length: 16 }, () => Math.random() * 256));
}

function newGuestToken(): string {
  if (typeof crypto === "undefined") throw new MaculaError("invalid", "a guest needs the global `crypto`");
  return `guest.${secret()}`;
}

function secret(): string {
  return hex(crypto.getRandomValues(new Uint8Array(16)));
}

function hex(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}
