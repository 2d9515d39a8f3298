// Knowledge about the node that all pages share: its status, the names of nodes, and the latest events.

import { follow, read } from "./api.js";
import { element } from "./dom.js";

const EVENTS_MAX = 500;

/** Names by the ids of nodes. A node keeps its entry when it leaves, because jobs and events still mention it. */
const names = new Map();

/** The latest events, the newest first. */
export const events = [];

/** The last response to `status`. */
export let status;

/** Reads the status of the node, and the names of its peers. */
export async function refreshStatus() {
  const [own, { peers }] = await Promise.all([read(["status"]), read(["peers"])]);
  learnNames([own, ...peers, ...(own.voters?.lost ?? [])]);
  status = own;
}

export function learnNames(nodes) {
  for (const { node, node_name: name } of nodes) {
    if (name) names.set(node, name);
  }
}

/** Returns the name of a node, or else the beginning of its id. */
export const nameOf = (id) => names.get(id) ?? id.slice(0, 8);

/** Returns a text with names in place of the ids of known nodes. */
export const withNames = (text) => text.replace(/\b[a-z2-7]{52}\b/g, (id) => names.get(id) ?? id);

/** As `nameOf`, with the id as a hint. */
export const nodeName = (id) => id && element("span", { title: id }, nameOf(id));

/** Reads the recent events, and follows the later ones from then on. */
export async function followEvents() {
  const recent = await read(["recent-events"]);
  recent.events.forEach(remember);

  // Zero asks for all events. Without a number, the stream would leave out those that come before it opens.
  follow(events[0]?.sequence ?? 0, remember);
}

function remember(event) {
  learnNames([event]);
  events.unshift(event);
  events.splice(EVENTS_MAX);
}
