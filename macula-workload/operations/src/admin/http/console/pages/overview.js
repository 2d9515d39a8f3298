// Overview: what is wrong, how busy the node is, and a summary of each other page.

import { actorAddress, addressOf } from "../address.js";
import { tryRead } from "../api.js";
import { element, shape } from "../dom.js";
import { eventTable, isFailure } from "../event-list.js";
import { bytes, counted, duration, number, rate } from "../format.js";
import { Metrics } from "../metrics.js";
import { events, nameOf, status } from "../node.js";
import { card, columns, findings, heading, link, note, problem, toned } from "../parts.js";
import { isProgramKind } from "./entities.js";

/** Number of the values in a chart. */
const POINTS_MAX = 60;

/** Number of the problems that a summary names. */
const PROBLEMS_MAX = 5;

const perSecond = (...names) => (now, before) => names.reduce((sum, name) => sum + now.rateSince(before, name), 0);

const TILES = [
  { title: "Gateway calls", unit: "/s", value: perSecond("macula_gateway_calls_total") },
  { title: "Entity requests", unit: "/s", value: perSecond("macula_entity_requests_total") },
  { title: "Job attempts", unit: "/s", value: perSecond("macula_job_attempts_total") },
  { title: "Calls between nodes", unit: "/s", value: perSecond("macula_remote_calls_total", "macula_remote_questions_total") },
  { title: "Restarts", unit: "/min", value: (now, before) => 60 * now.rateSince(before, "macula_supervision_restarts_total") },
  { title: "Busy threads", unit: "", value: perSecond("macula_runtime_busy_seconds") },
  { title: "Memory", unit: "", value: (now) => now.sum("process_resident_memory_bytes"), text: bytes },
].map((tile) => ({ text: rate, ...tile, points: [] }));

let lastMetrics;

export const overviewPage = {
  async load() {
    const [actors, entities, queues, gateways] = await Promise.all([
      tryRead(["actors"], { recursive: true, failing: true, max: PROBLEMS_MAX }),
      tryRead(["entities"]),
      tryRead(["queues"]),
      tryRead(["gateways"]),
      // A program may record its metrics elsewhere. The page then has no charts.
      Metrics.read().then(addPoints, () => {}),
    ]);
    return { actors, entities, queues, gateways };
  },

  render: ({ actors, entities, queues, gateways }) => [
    heading("Overview", { badges: status && toned("muted", `up ${duration(status.up_s)} · Macula ${status.version}`) }),
    findings(status?.findings ?? [], "bad"),
    findings(status?.warnings ?? [], "warn"),
    lastMetrics && element("section", { class: "tiles", "aria-label": "Activity of this node", "data-key": "tiles" }, TILES.map(tile)),
    columns("summaries",
      summary("actors", "Actors", actors, actorSummary),
      summary("entities", "Entities", entities, entitySummary),
      summary("jobs", "Jobs", queues, jobSummary),
      summary("gateway", "Gateway", gateways, gatewaySummary),
      status && summary("cluster", "Cluster", status, clusterSummary),
    ),
    card({ id: "failures", title: "Latest failures", actions: link("#/events", "All events") },
      eventTable(events.filter(isFailure), { max: 8, empty: "This node has seen no failure lately." }),
    ),
  ],
};

function addPoints(metrics) {
  for (const { value, points } of lastMetrics ? TILES : []) {
    points.push(value(metrics, lastMetrics));
    points.splice(0, points.length - POINTS_MAX);
  }
  lastMetrics = metrics;
}

function tile({ title, unit, text, points }) {
  const top = Math.max(...points, 1e-9) * 1.15;
  const x = (index) => ((120 * index) / Math.max(points.length - 1, 1)).toFixed(1);
  const y = (value) => (31 - (30 * value) / top).toFixed(1);
  const line = points.map((value, index) => `${x(index)},${y(value)}`).join("L");

  const chart = points.length > 1 && [shape("path", { class: "area", d: `M0,32L${line}L120,32Z` }), shape("path", { class: "curve", d: `M${line}` })];
  return element("div", { class: "tile" },
    toned("muted", title),
    element("strong", {}, points.length > 0 ? text(points.at(-1)) + unit : "–"),
    shape("svg", { viewBox: "0 0 120 32", preserveAspectRatio: "none", "aria-hidden": "true" }, chart),
  );
}

/** Returns the card of another page. `describe` returns its `text`, and its `problems` as `[text, address]`. */
function summary(section, title, response, describe) {
  const head = { id: `${section}-summary`, title: link(`#/${section}`, title) };
  if (response.failure) return card(head, problem(response.failure));

  const { text, problems = [] } = describe(response);
  const item = ([reason, address]) => element("li", {}, element("a", { href: address, class: "bad" }, reason));
  return card(head, note(text), element("ul", { class: "problems" }, problems.slice(0, PROBLEMS_MAX).map(item)));
}

const total = (all, count) => all.reduce((sum, one) => sum + Number(count(one)), 0);

function actorSummary({ actor, actors, count }) {
  return {
    text: `${counted(actor.descendants + 1, "actor")} on this node. ${count > 0 ? `Not running: ${number(count)}.` : "All are running."}`,
    problems: actors.map(({ path, state }) => [`${path} is ${state}`, actorAddress(path)]),
  };
}

function entitySummary({ kinds: all }) {
  const kinds = all.filter(isProgramKind);
  if (kinds.length === 0) return { text: "No node hosts entities." };

  const failing = ({ kind, failing_here: found }) => found.map(({ id }) => [`${kind}/${id} fails`, addressOf(["entities", kind, id])]);
  const unowned = ({ kind, free_shards: free }) => (free > 0 ? [[`${kind}: ${counted(free, "shard")} without an owner`, "#/entities"]] : []);
  return {
    text: `${counted(kinds.length, "kind")}. ${counted(total(kinds, (kind) => kind.active_here), "entity", "entities")} in the memory of this node.`,
    problems: [...kinds.flatMap(unowned), ...kinds.flatMap(failing)],
  };
}

function jobSummary({ queues }) {
  if (queues.length === 0) return { text: "No queue exists." };

  const count = (state) => `${number(total(queues, (queue) => queue[state]))} ${state}`;
  return {
    text: `${counted(queues.length, "queue")}: ${["running", "ready", "delayed", "dead"].map(count).join(", ")}.`,
    problems: queues.flatMap(({ queue, findings: found }) => found.map(({ reason }) => [reason, addressOf(["jobs", queue])])),
  };
}

function gatewaySummary({ gateways }) {
  if (gateways.length === 0) return { text: "This node runs no gateway." };

  const users = total(gateways, (gateway) => gateway.users);
  const open = (name) => total(gateways, (gateway) => gateway[name].open);
  return { text: `${counted(users, "user")} on this node, with ${counted(open("sockets"), "socket")} and ${counted(open("streams"), "stream")}.` };
}

function clusterSummary({ members, voters, leader }) {
  const responding = voters ? `${voters.responding} of ${counted(voters.total, "voter")} responding` : "no voter found";
  return {
    text: `${counted(members + 1, "node")}, ${responding}.${leader ? ` The leader is ${nameOf(leader.node)}.` : ""}`,
    problems: (voters?.lost ?? []).map(({ node }) => [`the voter ${nameOf(node)} does not respond`, "#/cluster"]),
  };
}
