import assert from "node:assert/strict";
import { test } from "node:test";
import { spawnSync } from "node:child_process";
import { readFileSync } from "node:fs";
import type { Client } from "../src/index.js";
import type { Hooks } from "../src/react.js";
import type { Api, Illegal, Table } from "./generated.js";

const generate = (input: string) =>
  spawnSync(process.execPath, ["dist/src/macula-types.js"], { input, encoding: "utf8" });

test("macula-types turns schema.json into generated.ts", () => {
  assert.equal(
    generate(readFileSync("test/schema.json", "utf8")).stdout,
    readFileSync("test/generated.ts", "utf8"),
  );
});

test("macula-types refuses other input", () => {
  const { status, stdout, stderr } = generate("{}");
  assert.deepEqual([status, stdout], [1, ""]);
  assert.match(stderr, /usage/);
});

test("macula-types keeps the variants of a flattened optional enum (schemars#464)", () => {
  const variant = { type: "object", properties: { type: { const: "move" } }, required: ["type"] };
  const flat = { type: "object", properties: { id: { type: "integer" } }, anyOf: [{ oneOf: [variant] }, {}] };
  const schema = { title: "Api", type: "object", properties: { flat } };
  assert.match(generate(JSON.stringify(schema)).stdout, /type: "move"[^]*id\?: number/);
});

// Only the compiler runs the following tests.
export async function accepted(app: Client<Api>) {
  const match = app.entity("match", "7");
  const outcome = await match.call("Play", { card: 3 }, { once: "key" });
  if ("Err" in outcome) outcome.Err satisfies Illegal;
  await match.call("Pass");
  await match.call("Leave", {});
  (await app.call("players.search")) satisfies string[];
  app.subscribe("news.*", "news.a", (event) => event.type === "Joined" && event.name);
  app
    .entity("board", "7")
    .follow("Table", (table) => [
      table.pair satisfies readonly [number, string],
      table.scores.ada satisfies number | undefined,
      table.seats[1] satisfies string | undefined,
      table.tree.next?.children[0]?.next,
      "Sum" in table.expr && table.expr.Sum[1],
      "Left" in table.flat && table.flat.Left + table.flat.id,
      table.nested,
      1 satisfies Table["documented"],
    ]);
}

export async function refused(app: Client<Api>) {
  const match = app.entity("match", "7");
  // @ts-expect-error: wrong kind
  app.entity("mach", "7");
  // @ts-expect-error: wrong request
  await match.call("Pley", { card: 3 });
  // @ts-expect-error: wrong field
  await match.call("Play", { card: 3, node: "" });
  // @ts-expect-error: wrong type
  await match.call("Play", { card: "3" });
  // @ts-expect-error: missing body
  await match.call("Play");
  // @ts-expect-error: options in place of a null body
  await match.call("Pass", { once: "key" });
  // @ts-expect-error: options in place of an empty body
  await match.call("Leave", { once: "key" });
  // @ts-expect-error: unchecked Result
  (await match.call("Play", { card: 3 })) satisfies { Ok: null };
  // @ts-expect-error: view of another kind
  match.follow("Table", () => 0);
  // @ts-expect-error: no queue is listed
  await app.enqueue("mail", {});
  // @ts-expect-error: topic in place of its pattern
  app.subscribe("news.a", "news.a", () => 0);
  // @ts-expect-error: unchecked Option
  app.entity("board", "7").follow("Table", (table) => table.own.length);
  // @ts-expect-error: change of a snapshot
  app.entity("board", "7").follow("Table", (table) => (table.pair[0] = 1));
}

export function optionalView(app: Client<{ views: { match: { Seat: { value: Table | null } } } }>) {
  app.entity("match", "7").follow("Seat", (table) => table.own);
}

interface RoomApi {
  entities: { room: { Post: { body: { text: string }; value: number } } };
  views: { room: { Page: { body: { before: number }; value: string[] }; Count: { value: number } } };
  presence: { room: { body: { typing: boolean } | null; value: Record<string, { typing: boolean } | null> } };
}

export async function room(app: Client<RoomApi>, earlier: Client<Api>) {
  const room = app.entity("room", "7");
  room.follow("Page", (lines) => lines satisfies readonly string[], { params: { before: 1 } });
  room.join((users) => users.ada?.typing).set({ typing: true });
  await room.call(
    "Post",
    { text: "" },
    { optimistic: { Page: (lines, { before }) => [...lines, `${before}`] } },
  );
  // @ts-expect-error: missing parameters
  room.follow("Page", () => 0);
  // @ts-expect-error: the view has no parameters
  room.follow("Count", () => 0, { params: 1 });
  // @ts-expect-error: wrong value
  room.join(() => 0).set({ typing: 1 });
  // @ts-expect-error: wrong type of the view
  await room.call("Post", { text: "" }, { optimistic: { Count: () => "" } });
  // @ts-expect-error: no presence is listed
  earlier.entity("match", "7").join(() => 0);
}

export function useRoom({ useView, useCall, usePresence }: Hooks<RoomApi>) {
  useView("room", "7", "Page", { before: 1 }).value satisfies readonly string[] | undefined;
  void (useCall("room", "7", "Post").call({ text: "" }) satisfies Promise<number>);
  usePresence("room", undefined, { typing: true }).users.ada?.typing satisfies boolean | undefined;
  // @ts-expect-error: missing parameters
  useView("room", "7", "Page");
  // @ts-expect-error: wrong field
  void useCall("room", "7", "Post").call({ txt: "" });
}
