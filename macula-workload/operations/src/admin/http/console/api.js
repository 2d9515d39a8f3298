// Requests to the node, and its stream of events.

// A proxy may serve several nodes at one origin, each with its own token.
const TOKEN_KEY = `macula-token ${location.pathname}`;

const RECONNECT_DELAY_MS = 1000;

export const setToken = (token) => sessionStorage.setItem(TOKEN_KEY, token.trim());

/** The node has responded with an error. */
export class Refused extends Error {
  constructor(status, { error = `HTTP ${status}`, code }) {
    super(error);
    this.status = status;
    this.code = code;
  }

  /** True if another token may help. */
  get needsToken() {
    return this.status === 401 || this.status === 403;
  }
}

/** Returns a query with the parameters that have a value, or an empty text. */
export function queryOf(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => ![undefined, null, false, ""].includes(value));
  return given.length > 0 ? `?${new URLSearchParams(given)}` : "";
}

/** Reads an operation of the API, whose path has these segments. */
export async function read(segments, parameters = {}) {
  const response = await send(urlOf(segments, parameters));
  return response.json();
}

/** As `read`, for a part of a page that may fail by itself. The result then has only the field `failure`. */
export const tryRead = (segments, parameters) => read(segments, parameters).catch((failure) => ({ failure }));

/** Requests a change. */
export async function change(method, segments, body) {
  const response = await send(urlOf(segments, {}), { method, body: body && JSON.stringify(body) });
  return response.json();
}

export async function readMetrics() {
  const response = await send("metrics");
  return response.text();
}

/** Calls `onEvent` for each event after the number `last`, for as long as the page is open. */
export async function follow(last, onEvent) {
  for (;;) {
    try {
      const response = await send(urlOf(["events"], { after: last }));
      for await (const event of eventsOf(response)) {
        // The first item of a stream has only its position.
        last = event.sequence ?? last ?? event.after;
        if (event.sequence !== undefined) onEvent(event);
      }
    } catch {
      // The node is away, or refuses the token. The header of the page says so.
    }
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_DELAY_MS));
  }
}

function urlOf(segments, parameters) {
  // A browser resolves these segments, and so would send the request to another route.
  const relative = segments.find((segment) => segment === "." || segment === "..");
  if (relative) throw new Error(`a browser cannot request the name "${relative}": use the macula command`);

  // JavaScript would round the large integers of programs.
  return `api/v1/${segments.map(encodeURIComponent).join("/")}${queryOf({ ...parameters, large_integers: "text" })}`;
}

async function send(url, options = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  const response = await fetch(url, { ...options, headers: token ? { Authorization: `Bearer ${token}` } : {} });
  if (response.ok) return response;

  // The errors of a proxy are no JSON.
  throw new Refused(response.status, await response.json().catch(() => ({})));
}

/** Parses server-sent events. `EventSource` cannot send a token in a header. */
async function* eventsOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;

    const blocks = (rest + value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const data = block.split("\n").filter((line) => line.startsWith("data:"));
      if (data.length > 0) yield JSON.parse(data.map((line) => line.slice("data:".length)).join("\n"));
    }
  }
}
