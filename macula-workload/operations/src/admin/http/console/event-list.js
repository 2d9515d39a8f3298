// Events of the node, as a list for people.

import { actorAddress } from "./address.js";
import { exitReason, millis, time, words } from "./format.js";
import { nameOf, withNames } from "./node.js";
import { badge, link, shortened, table, toned } from "./parts.js";

const FAILING_CHANGES = ["start_failed", "hung", "stuck", "meltdown", "given_up"];

/** Returns true for an event that an operator should look at. */
export function isFailure(event) {
  const { change, reason } = event.what?.life ?? {};
  const hasCrashed = change === "exited" && !["normal", "shutdown", "shutdown_with"].includes(reason.kind);
  const isLoss = event.change === "gone" || event.kind === "missed" || Boolean(event.what?.dead_letters);
  return hasCrashed || isLoss || FAILING_CHANGES.includes(change) || Boolean(event.error ?? event.what?.report);
}

/** Returns the first rows of some events. An actor that fails again and again has one row for each text, with a count. */
export function eventTable(events, { max, empty, hasOneSubject }) {
  const rows = new Map();
  let process = 0;
  for (const event of events.filter(addsNews)) {
    // Each process of the node starts its actors, which is no repetition.
    if (event.restarted) process += 1;

    const key = JSON.stringify([process, event.kind, event.path, textOf(event), event.kind === "action" && event.sequence]);
    if (rows.has(key)) rows.get(key).count += 1;
    else rows.set(key, { key, event, count: 1 });
  }

  const subject = ({ event }) => (event.kind === "supervision" ? link(actorAddress(event.path), event.path || "root") : event.kind);
  const text = ({ event, count }) => [
    toned(isFailure(event) && "bad", shortened(withNames(textOf(event)))),
    count > 1 && badge("muted", `${count} times`),
  ];
  return table({
    rows: [...rows.values()].slice(0, max),
    key: (row) => row.key,
    empty,
    columns: [
      { title: "Time", kind: "short", cell: ({ event }) => time(event.at_ms) },
      !hasOneSubject && { title: "Subject", cell: subject },
      { title: "Event", cell: text },
    ].filter(Boolean),
  });
}

// A crash report repeats the reason of the exit or the failed start before it, and adds at most the message.
const addsNews = (event) => !event.what?.report || Boolean(event.message_variant);

function textOf(event) {
  const { life, report, dead_letters: deadLetters } = event.what ?? {};
  if (event.kind === "action") return actionText(event);
  if (event.kind === "membership") return `${nameOf(event.node)} ${event.change}`;
  if (event.kind === "missed" && event.restarted) return "the node has restarted, and events may have been missed";
  if (event.kind === "missed") return `${event.events} events were missed`;

  if (life?.reason) return `${words(life.change)}, ${exitReason(life.reason)}`;
  if (life?.bound_ms) return `hung for ${millis(life.bound_ms)}`;
  if (life) return words(life.change);
  if (report) return `failed while handling ${event.message_variant}`;
  if (deadLetters) return `${deadLetters.count} messages were not handled`;
  return "";
}

function actionText({ command, error, kind: _kind, at_ms: _time, sequence: _sequence, ...fields }) {
  const given = Object.entries(fields).filter(([, value]) => value !== null);
  const parameters = given.map(([name, value]) => `${name}=${typeof value === "string" ? value : JSON.stringify(value)}`);
  const action = [words(command), ...parameters].join(" ");
  return error ? `${action} has failed: ${error}` : action;
}
