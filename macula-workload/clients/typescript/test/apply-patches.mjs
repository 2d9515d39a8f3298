// Applies the patches that a test of the gateway has made, through the client that the gateway serves.
// usage: node apply-patches.mjs CLIENT CASES
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { argv, stdout } from "node:process";
import { setImmediate } from "node:timers/promises";
import { pathToFileURL } from "node:url";

const { connect } = await import(pathToFileURL(argv[2]));
let socket;
class WebSocket {
  constructor() {
    socket = this;
  }
  send() {}
  close() {}
}
const say = (frame) => socket.onmessage({ data: JSON.stringify(frame) });

let view;
const app = connect("http://gateway.test", { token: () => "", WebSocket });
app.onStatus(() => {});
await setImmediate();
say({ type: "ready", user: "ada", calls_max: 1, frame_len_max: 1_000, revision: 2 });
app.entity("list", "a").follow("Items", (value) => (view = value), { onStale: assert.ifError });

const lines = readFileSync(argv[3], "utf8").trim().split("\n");
for (const line of lines) {
  const { old, ops, new: expected } = JSON.parse(line);
  say({ type: "value", id: 1, value: old });
  const before = view;
  say({ type: "patch", id: 1, ops });
  assert.deepEqual(view, expected, line);

  // Each entry that the change has left alone is the same object.
  for (const entry of view.entries) {
    const earlier = before.entries.find(({ id }) => id === entry.id);
    if (JSON.stringify(earlier) === JSON.stringify(entry)) assert.equal(entry, earlier, line);
  }
}
app.close();
stdout.write(`${lines.length}\n`);
