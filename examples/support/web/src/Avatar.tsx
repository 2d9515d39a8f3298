import { nameOf } from "./session";

const HUES = 360;

export function Avatar({ user }: { user: string }) {
  const name = nameOf(user);
  const hue = Array.from(name).reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % HUES, 0);
  return (
    <span className="avatar" style={{ background: `oklch(0.52 0.12 ${hue})` }} aria-hidden>
      {name.charAt(0)}
    </span>
  );
}

export function Logo() {
  return (
    <span className="avatar logo" aria-hidden>
      <svg viewBox="0 0 24 24">
        <path d="M12 2c1 6 4 9 10 10-6 1-9 4-10 10-1-6-4-9-10-10 6-1 9-4 10-10z" />
      </svg>
    </span>
  );
}
