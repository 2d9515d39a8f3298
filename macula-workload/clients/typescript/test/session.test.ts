import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "../src/index.js";
import { failure, replace, world } from "./world.js";

test("clients do not return at the same moments after a restart (phoenix#4045)", async (t) => {
  const { clock, accept } = world(t);
  const delays = new Set<number>();
  for (let socket = await accept(), round = 0; round < 30; round++) {
    await clock.advance(6_000);
    const lostAt = clock.now;
    socket.onclose();
    socket = await accept();
    delays.add(Math.floor((socket.createdAt - lostAt) / 100));
  }
  assert.deepEqual([...delays].sort(), [0, 1, 2, 3, 4]);
});

test("back-off grows to 5 s, also if each socket ends just after ready", async (t) => {
  const { clock, accept } = world(t);
  for (let round = 0; round < 40; round++) (await accept()).onclose();
  assert.ok(clock.now > 60_000 && clock.now < 130_000, `${clock.now} ms`);
});

test("an app that wakes does not send its expired token (convex-swift#16)", async (t) => {
  let count = 0;
  const { accept, clock } = world(t, { token: () => Promise.resolve(`t${++count}`) });
  const first = await accept();
  first.onclose();
  const second = await accept();
  assert.deepEqual(second.last("hello"), { ...first.last("hello"), token: "t2", socket: 2 });
  second.say("renew");
  await clock.advance(0);
  assert.equal(second.last("token").token, "t3");
});

test("hidden tabs answer pings without a timer (phoenix#4307)", async (t) => {
  const socket = await world(t).accept();
  socket.say("ping");
  assert.equal(socket.all("pong").length, 1);
});

test("an idle socket lasts with pings, and 45 s without (nchan#674)", async (t) => {
  const { accept, clock } = world(t);
  const socket = await accept();
  for (const type of ["ping", "future", "ping"]) {
    socket.say(type);
    await clock.advance(44_000);
  }
  assert.equal(socket.closed, false);
  await clock.advance(1_000);
  assert.equal(socket.closed, true);
});

test("a drain moves the client without an error (axum#3003)", async (t) => {
  const { app, poll, accept, attempt } = world(t);
  const old = await accept();
  const statuses: string[] = [];
  app.onStatus((status) => statuses.push(status));
  old.say("move", { within_ms: 500 });
  (await attempt()).onclose();
  const calls = Promise.all([app.call("pay"), poll.call("Vote")]);
  const next = await accept();
  assert.deepEqual(
    next.all("call").map(({ id }) => id),
    [2],
  );
  old.refuse("unavailable", 2);
  old.say("reply", { id: 1, value: "paid" });
  next.say("reply", { id: 2, value: 7 });
  assert.deepEqual([await calls, old.closed, statuses], [["paid", 7], true, ["ready"]]);
});

test("a call leaves a socket only if its ping has no answer", async (t) => {
  const { app, accept, clock, sockets } = world(t);
  const old = await accept();
  const call = app.call("whoami", null, { timeoutMs: 60_000 });
  await clock.advance(4_900);
  old.say("pong");
  await clock.advance(4_900);
  assert.deepEqual([old.all("ping").length, sockets.length], [2, 1]);
  (await accept()).say("reply", { id: 1, value: "ada" });
  assert.deepEqual([await call, old.closed], ["ada", true]);
});

test("attempts take the URLs in turn, and end after 5 s", async (t) => {
  replace(t, globalThis, "location", { href: "https://page.test/app/index.html?x#y" });
  const { attempt } = world(t, { urls: ["http://a.test:81/api/", "wss://b.test", ".", "/"] });
  for (const base of ["ws://a.test:81/api", "wss://b.test", "wss://page.test/app", "wss://page.test"]) {
    assert.equal((await attempt()).url, `${base}/socket`);
  }
});

test("connect refuses unusable URLs", () => {
  for (const urls of [[], "http://", "localhost:80"])
    assert.throws(() => connect(urls, { token: () => "" }), { code: "invalid" });
});

test("a token function that throws or hangs is reported, and asked again", async (t) => {
  const tokens = [() => assert.fail("signed out"), () => new Promise<string>(() => undefined)];
  const { accept, logged } = world(t, { token: () => tokens.shift()?.() ?? "t" });
  await accept();
  assert.match(String(logged), /signed out/);
});

test("a malformed frame replaces the socket", async (t) => {
  const { accept, logged } = world(t);
  (await accept()).onmessage({ data: "null" });
  await accept();
  assert.match(String(logged), /malformed/);
});

test("close is final, also inside a listener", async (t) => {
  const { app, poll, accept, clock, sockets, logged } = world(t);
  const socket = await accept();
  const sent = failure(poll.call("Vote"));
  const statuses: string[] = [];
  app.onStatus((_, error) => {
    if (error) app.close();
  });
  app.onStatus((status) => statuses.push(status));
  socket.onclose();
  poll.follow("Ballot", () => undefined);
  assert.deepEqual(await sent, ["unknown", true]);
  assert.deepEqual(await failure(poll.call("Vote")), ["invalid", false]);
  await clock.advance(60_000);
  assert.deepEqual([statuses, sockets.length, logged.length], [["ready", "closed"], 1, 1]);
});

test("the loss of the old socket during a move starts no second attempt", async (t) => {
  const { accept, attempt, clock, sockets } = world(t);
  const old = await accept();
  old.say("move", { within_ms: 0 });
  await attempt();
  old.onclose();
  await clock.advance(4_000);
  assert.equal(sockets.length, 2);
});

test("a renewal outlasts a token function that throws or hangs (convex-auth#363)", async (t) => {
  const tokens = [() => "first", () => assert.fail("offline"), () => new Promise<string>(() => undefined)];
  const { accept, clock } = world(t, { token: () => tokens.shift()?.() ?? "second" });
  const socket = await accept();
  socket.say("renew");
  await clock.advance(31_000);
  assert.deepEqual(socket.all("token"), [{ type: "token", token: "second" }]);
});

test("a long frame gets more time on each new socket (socket.io#2666)", async (t) => {
  const { poll, accept, clock } = world(t);
  void failure(poll.call("Vote", null, { timeoutMs: 120_000 }));
  await accept();
  await accept();
  const third = await accept();
  await clock.advance(13_000);
  third.say("pong");
  await clock.advance(13_000);
  // A socket that has worked for a while says nothing about the link.
  const [fourth, fifth] = [await accept(), await accept()];
  assert.ok(fourth.createdAt - third.createdAt > 26_000);
  assert.ok(fifth.createdAt - fourth.createdAt < 6_000);
});

test("the user is that of the next ready socket, unless the client closes", async (t) => {
  const { app, accept } = world(t);
  for (const user of ["ada", "bob"]) {
    const early = app.user();
    const socket = await accept({ user });
    assert.deepEqual([await early, await app.user()], [user, user]);
    socket.onclose();
  }
  const late = failure(app.user());
  app.close();
  assert.deepEqual(await late, ["invalid", false]);
});
