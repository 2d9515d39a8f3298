import assert from "node:assert/strict";
import { test } from "node:test";
import { encode } from "../src/json.js";
import { failure, world } from "./world.js";

test("a call is the same call after an outage (socket.io#5334)", async (t) => {
  const { poll, accept } = world(t);
  const old = await accept();
  const body = { choice: "soup" };
  const call = poll.call("Vote", body, { once: "key" });
  body.choice = "salad";
  old.onclose();
  const next = await accept();
  const { timeout_ms, ...frame } = next.last("call");
  assert.deepEqual({ ...frame, resend: false, timeout_ms: 9_750 }, old.last("call"));
  assert.ok(frame.resend === true && frame.once === "key" && Number(timeout_ms) < 9_750);
  next.say("reply", { id: 1, value: 1 });
  assert.equal(await call, 1);
});

test("calls do not hang after a token change (partykit#403)", async (t) => {
  const { poll, accept, attempt, clock } = world(t);
  const old = await accept();
  const sent = failure(poll.call("Vote"));
  old.refuse("unauthenticated");
  const unsent = failure(poll.call("Vote"));
  const patient = poll.call("Vote", null, { timeoutMs: 60_000 });
  while (clock.now < 10_000) (await attempt()).onclose();
  assert.deepEqual(await sent, ["unknown", true]);
  assert.deepEqual(await unsent, ["unauthenticated", false]);
  (await accept()).say("reply", { id: 3, value: 1 });
  assert.equal(await patient, 1);
});

test("no number or other value changes in silence (near-sdk-js#296)", () => {
  const cycle: unknown[] = [];
  cycle.push(cycle);
  for (const n of [
    NaN,
    -Infinity,
    2n ** 53n,
    -(2n ** 53n),
    "\ud83d",
    { "\udc00": 1 },
    new Map(),
    Symbol(),
    cycle,
  ]) {
    assert.throws(() => encode({ list: [{ n }] }, "body"), { code: "invalid", message: /body\.list\[0]\.n/ });
  }
  assert.equal(encode([2n ** 53n - 1n, 1e18], "body"), "[9007199254740991,1e+18]");
  const plain = { a: undefined, b: [undefined, 0.1, true], '"': "😀\n", ["__proto__"]: new Date(0) };
  assert.equal(encode(plain, "body"), JSON.stringify(plain));
});

test("no frame is sent that would close the socket", async (t) => {
  const { app, poll, accept, clock, logged } = world(t);
  const early = failure(poll.call("Vote", "€".repeat(400)));
  const socket = await accept();
  assert.deepEqual(await early, ["invalid", false]);
  for (const text of ["\ud800", "x".repeat(1_000), 7 as never]) {
    app.entity("poll", text).follow("Ballot", () => undefined);
    await assert.rejects(app.entity("poll", text).call("Vote"), { code: "invalid" });
    await assert.rejects(poll.call("Vote", null, { once: text }), { code: "invalid" });
  }
  for (const timeoutMs of [NaN, -1, 0, 0.5, 100.5, Infinity])
    void failure(app.enqueue("mail", 1, { timeoutMs }));
  await clock.advance(0);
  assert.deepEqual(
    socket.sent.slice(1).map((frame) => frame.timeout_ms),
    [1, 91, 119_750],
  );
  assert.equal(logged.length, 3);
});

test("only the refusal of a first copy proves that a call has not run", async (t) => {
  const { poll, accept } = world(t);
  const old = await accept();
  const [first, resent, failed] = [poll.call("Vote"), poll.call("Vote"), poll.call("Vote")];
  old.refuse("forbidden", 1);
  assert.deepEqual(await failure(first), ["forbidden", false]);
  old.onclose();
  const next = await accept();
  next.refuse("forbidden", 2);
  next.say("error", { id: 3, code: "failed", error: "", may_have_run: true, reference: "3f" });
  assert.deepEqual(await failure(resent), ["unknown", true]);
  await assert.rejects(failed, { code: "failed", mayHaveRun: true, reference: "3f" });
});

for (const [name, user, sleepMs] of [
  ["as another user", "bob", 0],
  ["after the device has slept", "ada", 120_000],
] as const) {
  test(`a call is not resent ${name}`, async (t) => {
    const { poll, accept, clock } = world(t);
    const call = failure(poll.call("Vote", null, { timeoutMs: Infinity }));
    (await accept()).onclose();
    clock.wallOffset = sleepMs;
    assert.deepEqual((await accept({ user })).all("call"), []);
    assert.deepEqual(await call, ["unknown", true]);
  });
}

test("calls that wait for earlier ones fail with the limits, and none leaves too late (centrifuge-js#23)", async (t) => {
  const { app, accept, clock } = world(t);
  const socket = await accept({ calls_max: 1 });
  const [first, second] = [app.enqueue("mail", 1), app.enqueue("mail", 2)];
  const refused = assert.rejects(second, {
    code: "unavailable",
    mayHaveRun: false,
    message: /frame_rate_max/,
  });
  for (let elapsed = 0; elapsed < 9_500; elapsed += 500) {
    await clock.advance(500);
    socket.say("pong");
  }
  socket.say("reply", { id: 1, value: "mail-1" });
  await Promise.all([first, refused]);
  assert.equal(socket.all("call").length, 1);
});
