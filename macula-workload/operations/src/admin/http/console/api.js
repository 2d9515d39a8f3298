// Requests to the node, and its stream of events.

// A proxy may serve several nodes at one origin, each with its own token.
const KEY = `macula-token ${location.pathname}`;

const given = new URLSearchParams(location.hash.slice(1)).get("token");
if (given) {
  sessionStorage.setItem(KEY, given);
  history.replaceState(null, "", location.pathname);
}

export const hasToken = () => Boolean(sessionStorage.getItem(KEY));
export const setToken = (token) => sessionStorage.setItem(KEY, token.trim());

function headers() {
  const token = sessionStorage.getItem(KEY);
  return token ? { Authorization: `Bearer ${token}` } : {};
}

/** The node answered, and refused. */
export class Refused extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

// Names and errors may come from other nodes. Control characters, bidirectional controls and invisible characters would
// change how the text around them is shown.
const HIDDEN = /[\p{Cc}\p{Default_Ignorable_Code_Point}\p{Bidi_Control}\p{Zl}\p{Zp}\ufff9-\ufffb]/gu;
export const escaped = (text) => text.replace(HIDDEN, (hidden) => `\\u{${hidden.codePointAt(0).toString(16)}}`);

/** Parses a response, with the hidden characters of all its strings escaped. */
const parse = (text) => JSON.parse(text, (_name, value) => (typeof value === "string" ? escaped(value) : value));

async function answer(response) {
  if (response.ok) return response;
  const body = await response.text().then(parse).catch(() => ({}));
  throw new Refused(response.status, body.error ?? `HTTP ${response.status} ${response.statusText}`);
}

export async function read(path) {
  return parse(await (await answer(await fetch(path, { headers: headers() }))).text());
}

export async function readText(path) {
  return (await answer(await fetch(path, { headers: headers() }))).text();
}

export async function act(path, body = {}) {
  const request = { method: "POST", headers: headers(), body: JSON.stringify(body) };
  return parse(await (await answer(await fetch(path, request))).text());
}

/** Calls `onEvent` for each event, and continues after the last one when the connection was lost. */
export async function follow(onEvent, onState) {
  let last;
  for (;;) {
    try {
      const query = last === undefined ? "" : `?after=${last}`;
      const response = await answer(await fetch(`api/v1/events${query}`, { headers: headers() }));
      onState(true);
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      for (;;) {
        const { value, done } = await reader.read();
        if (done) break;
        text += value;
        const blocks = text.split("\n\n");
        text = blocks.pop();
        for (const block of blocks) {
          const data = block.split("\n").filter((line) => line.startsWith("data:")).map((line) => line.slice(5));
          if (data.length === 0) continue;
          const event = parse(data.join("\n"));
          if (event.sequence === undefined) {
            last ??= event.after;
          } else {
            last = event.sequence;
            onEvent(event);
          }
        }
      }
    } catch {
      // The node is away, or refuses. Either way this tries again.
    }
    onState(false);
    await new Promise((resolve) => setTimeout(resolve, 500));
  }
}
