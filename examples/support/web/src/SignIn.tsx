import { type SubmitEvent, useState } from "react";
import { Logo } from "./Avatar";
import { type Role, signIn } from "./session";

const SAMPLE_NAMES: Record<Role, string> = { customer: "Ada", staff: "Sam" };
const NAME = { required: true, pattern: "[A-Za-z0-9]{1,20}", title: "Up to 20 letters or digits" };

export function SignIn() {
  const [role, setRole] = useState<Role>("customer");
  const [typedName, setTypedName] = useState<string>();
  const [tenant, setTenant] = useState("acme");
  const name = typedName ?? SAMPLE_NAMES[role];

  function submit(event: SubmitEvent) {
    event.preventDefault();
    signIn(tenant, name, role);
  }

  return (
    <main className="centered">
      <form className="card" onSubmit={submit}>
        <Logo />
        <h1>Sign in to Support</h1>
        <p className="muted">This example asks for no password. Open a second tab to be the staff too.</p>
        <label>
          Role
          <select name="role" value={role} onChange={(event) => setRole(event.target.value as Role)}>
            <option value="customer">Customer</option>
            <option value="staff">Staff</option>
          </select>
        </label>
        <label>
          Name
          <input name="name" value={name} onChange={(event) => setTypedName(event.target.value)} {...NAME} />
        </label>
        <label>
          Company
          <input name="tenant" value={tenant} onChange={(event) => setTenant(event.target.value)} {...NAME} />
        </label>
        <button className="primary" autoFocus>
          Sign in
        </button>
      </form>
    </main>
  );
}
