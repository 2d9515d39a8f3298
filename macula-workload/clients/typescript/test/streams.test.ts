import assert from "node:assert/strict";
import { test } from "node:test";
import type { MaculaError } from "../src/index.js";
import { freeze, patch, share } from "../src/patch.js";
import { world } from "./world.js";

test("a subscription does not outlive its user's right (harper#1414)", async (t) => {
  const { app, accept } = world(t);
  const socket = await accept();
  const seen: unknown[] = [];
  app.subscribe("news.*", "news.acme", (news) => seen.push(news), { onError: ({ code }) => seen.push(code) });
  socket.say("opened", { id: 1 });
  socket.refuse("forbidden", 1);
  socket.say("message", { id: 1, value: "late" });
  socket.onclose();
  assert.deepEqual([(await accept()).all("open"), seen], [[], ["forbidden"]]);
});

test("a slow or reconnected subscriber learns of each gap (centrifuge#255)", async (t) => {
  const { app, accept } = world(t);
  const old = await accept();
  const seen: unknown[] = [];
  const options = { onOpen: () => seen.push("open"), onGap: () => seen.push("gap") };
  const stop = app.subscribe("news.*", "news.acme", (news) => seen.push(news), options);
  for (const type of ["opened", "gap", "message"]) old.say(type, { id: 1, value: "a" });
  old.onclose();
  const next = await accept();
  const { id } = next.last("open");
  next.say("opened", { id });
  stop();
  stop();
  next.say("message", { id, value: "late" });
  assert.deepEqual([seen, next.all("end")], [["open", "gap", "a", "gap"], [{ type: "end", id }]]);
});

test("only its program or a rule ends a view (replicache#754, supabase/realtime#1414)", async (t) => {
  const { poll, accept, clock } = world(t);
  const socket = await accept();
  const seen: unknown[] = [];
  const onStale = ({ code }: MaculaError) => seen.push(`stale ${code}`);
  poll.follow("Ballot", (value) => seen.push(value), { onStale, onError: ({ code }) => seen.push(code) });

  for (const code of ["unavailable", "unavailable", "failed"]) {
    const { id } = socket.last("open");
    socket.refuse(code, id);
    await clock.advance(5_000);
    assert.notEqual(socket.last("open").id, id);
  }
  const { id } = socket.last("open");
  socket.say("value", { id, value: 1 });
  socket.say("stale", { id, code: "failed", error: "", may_have_run: true });
  socket.say("value", { id, value: 1 });
  socket.refuse("forbidden", id);
  assert.deepEqual(seen, ["stale unavailable", "stale failed", 1, "stale failed", 1, "forbidden"]);
});

test("a stream that is stopped during its delay does not open again", async (t) => {
  const { poll, accept, clock } = world(t);
  const socket = await accept();
  const stop = poll.follow("Ballot", () => undefined);
  socket.refuse("unavailable", 1);
  stop();
  await clock.advance(1_000);
  assert.equal(socket.all("open").length, 1);
});

test("a callback that throws or rejects harms nothing else", async (t) => {
  const { poll, accept, clock, logged } = world(t);
  const socket = await accept();
  poll.follow("Ballot", (value) => (value as number[]).push(1));
  poll.follow("Ballot", () => Promise.reject(new Error("late")));
  for (const value of [[1], [2]]) socket.say("value", { id: 1, value });
  await clock.advance(0);
  assert.deepEqual([logged.length, socket.closed], [4, false]);
});

test("a patch gives a frozen snapshot that shares unchanged parts", () => {
  const before = { list: [1, 2, 3], same: {}, "a/~1": 1, gone: 1 };
  const after = patch(freeze(before), [
    { op: "remove", path: "/list/0" },
    { op: "add", path: "/list/-", value: 4 },
    { op: "add", path: "/list/1", value: 5 },
    { op: "replace", path: "/list/0", value: 6 },
    { op: "replace", path: "/a~1~01", value: 2 },
    { op: "remove", path: "/gone" },
  ]) as typeof before;
  assert.deepEqual(after, { list: [6, 5, 3, 4], same: {}, "a/~1": 2 });
  assert.ok(after.same === before.same && Object.isFrozen(after.list) && Object.isFrozen(after.same));
  assert.equal(patch(after, [{ op: "replace", path: "", value: 1 }]), 1);
});

test("a patch treats __proto__ as any other key", () => {
  const inner = [{ op: "add", path: "/__proto__/x", value: 1 }];
  assert.throws(() => patch(freeze({}), inner));
  const view = patch(freeze({}), [{ op: "add", path: "/__proto__", value: {} }]);
  assert.deepEqual(patch(view, inner), { ["__proto__"]: { x: 1 } });
});

test("a patch moves entries, and changes texts by code points", () => {
  const before = freeze({ list: [{ id: 1 }, { id: 2 }], text: "😀a😀b" }) as { list: object[] };
  const after = patch(before, [
    { op: "move", from: "/list/1", path: "/list/0" },
    { op: "splice", path: "/text", at: 1, remove: 2, value: "é" },
    { op: "append", path: "/text", value: "c" },
  ]) as typeof before;
  assert.deepEqual(after, { list: [{ id: 2 }, { id: 1 }], text: "😀ébc" });
  assert.equal(after.list[0], before.list[1]);
});

test("a whole value keeps the unchanged objects, also in a list that has shifted", () => {
  const before = { same: { a: [1] }, lines: [{ id: 1 }, { id: 2 }], gone: undefined };
  const after = share(before, { same: { a: [1] }, lines: [{ id: 2 }, { id: 3 }], gone: 1 }) as typeof before;
  assert.ok(after.same === before.same && after.lines[0] === before.lines[1]);
  assert.deepEqual(after, { same: { a: [1] }, lines: [{ id: 2 }, { id: 3 }], gone: 1 });
  assert.equal(share(after, structuredClone(after)), after);
});
