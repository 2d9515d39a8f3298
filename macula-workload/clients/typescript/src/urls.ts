import { MaculaError } from "./errors.js";

/** Stand-in for the page, with which a server checks the form of a relative URL. */
const ANY_PAGE = "http://page.invalid";

/** URLs of the gateway's sockets, which take turns from a random one on. */
export class Urls {
  readonly count: number;
  private readonly bases: readonly (string | URL)[];
  private turn: number | undefined;

  constructor(bases: string | URL | readonly (string | URL)[]) {
    this.bases = [bases].flat();
    this.count = this.bases.length;
    if (this.count === 0) throw new MaculaError("invalid", "the list of URLs is empty");

    // A server that renders a page imports its client, and never uses it. So only a use needs the page.
    for (const base of this.bases) socketUrl(base, ANY_PAGE);
  }

  next(): string {
    this.turn ??= Math.floor(Math.random() * this.count);
    const base = this.bases[this.turn++ % this.count] as string | URL;
    return socketUrl(base, typeof location === "undefined" ? undefined : location.href);
  }
}

function socketUrl(base: string | URL, page: string | undefined): string {
  let url;
  try {
    url = new URL(base, page);
  } catch (cause) {
    const advice = page ? "" : ": outside of a browser, it needs a scheme and a host";
    throw new MaculaError("invalid", `${String(base)} is not a URL${advice}`, { cause });
  }
  if (!/^(http|ws)s?:$/.test(url.protocol)) {
    throw new MaculaError("invalid", `${url.href} must begin with http://, https://, ws:// or wss://`);
  }
  return `${url.origin.replace(/^http/, "ws")}${url.pathname.replace(/\/$/, "")}/socket${url.search}`;
}
