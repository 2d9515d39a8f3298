import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, guestToken } from "../src/index.js";
import { failure, replace, world } from "./world.js";

const sleep = (ms: number) => new Promise((wake) => setTimeout(wake, ms));

test("a client does nothing before its first use, also with a relative URL (nest-next#17)", async (t) => {
  const { app, poll, clock, sockets, accept } = world(t, { isUnused: true });
  connect("/", { token: () => assert.fail("asked for a token") });
  await app.renewToken();
  await clock.advance(60_000);
  assert.deepEqual([sockets.length, clock.timers.size], [0, 0]);

  poll.follow("Ballot", () => undefined);
  assert.equal((await accept()).all("open").length, 1);
});

test("a client closes its socket after its last stream, and returns at the next use", async (t) => {
  const { poll, clock, accept } = world(t);
  const old = await accept();
  poll.follow("Ballot", () => undefined)();
  const stop = poll.follow("Ballot", () => undefined);
  await clock.advance(6_000);
  assert.equal(old.closed, false);

  // The cleanup of a component may still save a draft.
  stop();
  const saved = poll.call("Vote");
  old.say("reply", { id: old.last("call").id, value: 0 });
  await saved;
  await clock.advance(6_000);
  assert.deepEqual([old.closed, clock.timers.size], [true, 0]);
  const call = poll.call("Vote");
  const next = await accept();
  next.say("reply", { id: next.last("call").id, value: 1 });
  assert.equal(await call, 1);
});

for (const [tokenMs, calls] of [
  [6_000, 1],
  [40_000, 2],
] as const) {
  test(`a token that takes ${tokenMs} ms is asked for ${calls} times, and connects (next-auth#2071)`, async (t) => {
    let asked = 0;
    const { accept, clock } = world(t, { token: () => (asked++, sleep(tokenMs).then(() => "t")) });
    const socket = await accept();
    assert.deepEqual([asked, socket.createdAt], [calls, tokenMs]);
    await clock.advance(tokenMs);
  });
}

test("the time limit of a handshake grows until a slow link fits (sockjs-client#125)", async (t) => {
  const { attempt, clock } = world(t);
  const outcomes = [];
  for (let round = 0; round < 3; round++) {
    const socket = await attempt();
    await clock.advance(socket.createdAt + 12_000 - clock.now);
    outcomes.push(socket.closed);
  }
  assert.deepEqual(outcomes, [true, true, false]);
});

test("the parts of a long frame are signs of life in both directions (socket.io#2769)", async (t) => {
  const { app, poll, accept, clock, sockets } = world(t);
  const socket = await accept();
  let text: unknown;
  poll.follow("Text", (value) => (text = value));
  const call = app.call("whoami", null, { timeoutMs: 120_000 });

  socket.onmessage({ data: '+{"type":"value","id":1,"value":"' });
  for (let second = 0; second < 60; second++) {
    await clock.advance(1_000);
    socket.onmessage({ data: "+=" });
  }
  socket.onmessage({ data: '="}' });
  socket.say("reply", { id: 2, value: "ada" });
  assert.deepEqual(
    [text, await call, sockets.length, socket.all("pong").length],
    ["=".repeat(60), "ada", 1, 2],
  );
});

test("a socket that still sends a long call is not given up", async (t) => {
  const { poll, accept, clock, sockets } = world(t);
  const socket = Object.assign(await accept(), { bufferedAmount: 200_000 });
  void failure(poll.call("Upload", null, { timeoutMs: 120_000 }));
  for (; socket.bufferedAmount > 10_000; socket.bufferedAmount -= 10_000) await clock.advance(1_000);
  assert.equal(sockets.length, 1);
  await clock.advance(7_000);
  assert.equal(sockets.length, 2);
});

for (const sign of ["clock", "online", "visibilitychange"]) {
  test(`a wake by ${sign} probes the socket (graphql-ws#117)`, async (t) => {
    const page = new EventTarget();
    replace(t, globalThis, "addEventListener", page.addEventListener.bind(page));
    replace(t, globalThis, "document", page);
    const { accept, attempt, clock } = world(t);
    const dead = await accept();

    if (sign === "clock") clock.wallOffset = 3_600_000;
    else page.dispatchEvent(new Event(sign));
    const next = await attempt();
    assert.ok(dead.all("ping").length === 1 && next.createdAt < 9_000, `${next.createdAt} ms`);
  });
}

test("a frozen page has no socket (y-websocket#165)", async (t) => {
  const page = new EventTarget();
  replace(t, globalThis, "document", page);
  const { accept } = world(t);
  const before = await accept();

  page.dispatchEvent(new Event("freeze"));
  assert.equal(before.closed, true);
  page.dispatchEvent(new Event("resume"));
  assert.notEqual(await accept(), before);
});

test("a new token counts at once, on the same socket (graphql-ws#105)", async (t) => {
  let token = "old";
  const { app, accept, clock, sockets } = world(t, { token: () => token });
  const socket = await accept();
  token = "new";
  const [first, second] = [app.renewToken(), failure(app.renewToken())];
  await clock.advance(0);
  assert.deepEqual(socket.all("token"), [{ type: "token", id: 1, token: "new" }]);

  socket.say("reply", { id: 1, value: null });
  await first;
  await clock.advance(0);
  socket.refuse("unavailable", 2);
  assert.deepEqual([await second, sockets.length], [["unavailable", false], 1]);
});

for (const revision of [undefined, 2]) {
  test(`a new socket takes the token that one of revision ${revision ?? 1} does not`, async (t) => {
    let token = "ada";
    const { app, accept, clock } = world(t, { token: () => token });
    const old = await accept({ revision });
    token = "bob";
    const renewed = app.renewToken();
    await clock.advance(0);
    if (revision) old.refuse("unauthenticated");

    const next = await accept({ user: "bob" });
    await renewed;
    assert.deepEqual([next.last("hello").token, await app.user(), old.closed], ["bob", "bob", true]);
  });
}

test("a cached token is replaced before its expiry, and after one refusal", async (t) => {
  const { accept, attempt, clock } = world(t, { token: () => "cached", freshToken: () => "fresh" });
  let socket = await accept();
  socket.say("renew");
  await clock.advance(0);

  const tokens = [socket.last("hello").token, socket.last("token").token];
  for (let refusals = 0; refusals < 2; refusals++) {
    socket.refuse("unauthenticated");
    socket = await attempt();
    socket.onopen();
    tokens.push(socket.last("hello").token);
  }
  assert.deepEqual(tokens, ["cached", "fresh", "fresh", "cached"]);
});

test("a client connects without the global crypto (stream-chat-react-native#385)", async (t) => {
  const original = Object.getOwnPropertyDescriptor(globalThis, "crypto") ?? {};
  Object.defineProperty(globalThis, "crypto", { value: undefined, configurable: true });
  t.after(() => Object.defineProperty(globalThis, "crypto", original));
  assert.match(String((await world(t).accept()).last("hello").session), /^[0-9a-f]{32}$/);
});

test("a guest stays the same in one storage", () => {
  const storage = () => {
    const items = new Map<string, string>();
    return { getItem: (key: string) => items.get(key) ?? null, setItem: items.set.bind(items) };
  };
  const tab = storage();
  assert.match(guestToken(tab), /^guest\.[0-9a-f]{32}$/);
  assert.ok(guestToken(tab) === guestToken(tab) && guestToken(tab) !== guestToken(storage()));
  assert.equal(guestToken(), guestToken());
});
