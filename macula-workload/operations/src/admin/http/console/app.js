// The page: reads the node's state, follows its events, and draws both.

import { act, follow, hasToken, read, readText, Refused, setToken } from "./api.js";
import { $, duration, fill, make } from "./dom.js";
import { Mesh, nameOf } from "./mesh.js";
import { Series } from "./series.js";
import { reasonText, Tree } from "./tree.js";
import { refreshEntity, refreshQueues } from "./work.js";

const EVENTS_MAX = 300;
const events = [];

const notice = (text, isWarning = false) => {
  $("notice").classList.toggle("warn", isWarning);
  $("notice").hidden = !text;
  $("notice").textContent = text ?? "";
};

const tree = new Tree($("tree"), {
  count: $("tree-count"), filter: $("tree-filter"), failing: $("tree-failing"), onSelect: (node) => showActor(node),
});
const mesh = new Mesh({ graph: $("mesh-graph"), table: $("mesh-table"), count: $("mesh-count") });
const series = new Series($("series"));

function eventText(event) {
  if (event.kind === "action") {
    const { command, kind, at_ms, sequence, ...rest } = event;
    return `${command.replaceAll("_", " ")} ${Object.values(rest).join(" ")}`;
  }
  if (event.kind === "membership") return `${event.node_name ?? event.node.slice(0, 8)} ${event.change}`;
  if (event.kind === "missed" && event.restarted) return "the node has restarted, and events may have been missed";
  if (event.kind === "missed") return `${event.events} events were missed`;
  const what = event.what ?? {};
  if (what.life) return what.life.reason ? `${what.life.change}, ${reasonText(what.life.reason)}` : what.life.change.replaceAll("_", " ");
  const handling = event.message_variant ? `, while handling ${event.message_variant}` : "";
  if (what.report) return `${what.report.context.replaceAll("_", " ")}, ${reasonText(what.report.reason)}${handling}`;
  if (what.dead_letters) return `${what.dead_letters.count} messages were not handled`;
  return "";
}

function isBad(event) {
  const { change, reason } = event.what?.life ?? {};
  const isFailure = change === "exited" && !["normal", "shutdown"].includes(reason?.kind);
  return isFailure || Boolean(event.error || event.what?.report) || ["start_failed", "hung", "meltdown", "given_up"].includes(change) || event.change === "gone";
}

function eventRow(event, withPath = true) {
  const at = new Date(event.at_ms).toLocaleTimeString();
  const row = make("li", { kind: isBad(event) ? "bad" : event.kind });
  row.append(make("time", { text: at }));
  if (withPath) row.append(make("strong", { text: event.path ?? event.kind }));
  row.append(make("span", { text: eventText(event) }));
  return row;
}

let drawsEvents = false;
function showEvents() {
  if (drawsEvents) return;
  drawsEvents = true;
  requestAnimationFrame(() => {
    drawsEvents = false;
    $("events-count").textContent = events.length ? `latest ${events.length}` : "";
    $("events").replaceChildren(...events.slice(0, 100).map((event) => eventRow(event)));
    showActor(tree.selected);
  });
}

let shown;
function showActor(node) {
  const text = node && JSON.stringify([node.path, node.state, node.incarnation, node.restarts, events.findIndex((e) => e.path === node.path), events.length && events[0].path === node.path && events[0].sequence]);
  if (text === shown) return;
  shown = text;
  if (!node) {
    $("actor").replaceChildren(make("p", { kind: "muted", text: "Select an actor to see its state and events. Arrow keys move, Enter opens." }));
    return;
  }
  const facts = [
    ["State", node.state], ["Incarnation", node.incarnation], ["Restarts", node.restarts],
    ["Restart policy", node.restart], ["Strategy", node.dynamic ? "dynamic" : node.strategy], ["Last exit", reasonText(node.last_exit) || "none"],
  ].filter(([, value]) => value !== undefined && value !== null);
  const list = make("dl");
  for (const [name, value] of facts) list.append(make("div", {}, make("dt", { text: name }), make("dd", { text: String(value).replaceAll("_", " ") })));
  const button = (text, action, kind) => {
    const button = make("button", { text, kind });
    button.type = "button";
    button.addEventListener("click", () => onActor(action, node.path, button));
    return button;
  };
  // The node stops and starts with its process.
  const buttons = node.path.includes("/") ? [button("Restart", "restart", "primary"), button("Stop", "stop")] : [];
  const own = events.filter((event) => event.path === node.path).slice(0, 6).map((event) => eventRow(event, false));
  $("actor").replaceChildren(
    make("div", { kind: "title" }, make("h3", { text: node.path || "root" }), ...buttons),
    list,
    make("ol", { kind: "own" }, ...own),
  );
}

async function onActor(action, path, button) {
  if (!hasToken() && !(await askToken())) return;
  button.disabled = true;
  try {
    await act(`api/v1/tree/${action}/${path.split("/").map(encodeURIComponent).join("/")}`);
    notice();
    await refreshTree();
  } catch (error) {
    notice(error.message);
    if (error instanceof Refused && error.status === 401) await askToken();
  } finally {
    button.disabled = false;
  }
}

function askToken() {
  const dialog = $("token-dialog");
  $("token-input").value = "";
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => {
    const isGiven = dialog.returnValue === "save" && $("token-input").value.trim() !== "";
    if (isGiven) setToken($("token-input").value);
    $("token").hidden = hasToken();
    resolve(isGiven);
  }, { once: true }));
}

async function refreshTree() {
  tree.show(await read("api/v1/tree"));
}

async function refreshStatus() {
  const status = await read("api/v1/status");
  const name = nameOf(status);
  document.title = `${status.ready ? "" : "⚠ "}${name} · Macula`;
  $("node-name").textContent = name;
  $("node-id").textContent = status.node.slice(0, 16);
  $("node-id").title = status.node;
  $("ready").textContent = status.ready ? "ready" : "not ready";
  $("ready").className = `badge ${status.ready ? "good" : "bad"}`;
  $("facts").textContent = `up ${duration(status.up_s)} · version ${status.version}`;
  const findings = [...status.findings, ...status.warnings];
  notice(findings.map((finding) => `${finding.subsystem}: ${finding.reason}. Remedy: ${finding.remedy}`).join("\n"), status.ready);
  return status;
}

async function refreshMesh(status) {
  const [peers, connections] = await Promise.all([read("api/v1/peers"), read("api/v1/connections")]);
  mesh.show(status, peers, connections);
}

async function refreshLeaders(status) {
  const rows = [];
  if (status.leader) rows.push(["voters of the realm", nameOf(status.leader), ""]);
  const found = await read("api/v1/elections").catch(() => ({ elections: [] }));
  for (const row of found.elections) rows.push([row.election, nameOf(row), row.token]);
  $("voters-count").textContent = status.leader ? "" : status.votes ? "the voters have no leader" : "";
  fill($("leaders"), rows, "Nobody leads anything yet.");
}

async function refreshEntities() {
  const { store, copying, kinds, moves } = await read("api/v1/entities");
  for (const card of document.querySelectorAll(".entities")) card.hidden = !store;
  $("shards-store").textContent = `store: ${store}${copying ? ", being copied" : ""}`;
  const shares = kinds.flatMap(({ kind, hosts, free_shards }) => [
    ...hosts.map((host) => [kind, `${nameOf(host)}${host.leaving ? " (drained, or without store)" : ""}`, host.shards]),
    ...(free_shards ? [[kind, "no owner", free_shards]] : []),
  ]);
  fill($("shards"), shares, "No node hosts entities.");
  const row = (move) => [new Date(move.at_ms).toLocaleTimeString(), `${nameOf(move.from)} → ${nameOf(move.to)}`, `${move.kind} ${move.shard}`];
  fill($("moves"), moves.reverse().map(row), "This node has seen no move.");
}

const counts = new Map();
async function refreshNames() {
  const [procedures, topics] = await Promise.all([read("api/v1/procedures"), read("api/v1/topics")]);
  const now = performance.now();
  const rate = (key, total) => {
    const last = counts.get(key);
    counts.set(key, { total, now });
    return last && total >= last.total ? ((total - last.total) * 1000) / (now - last.now) : 0;
  };
  const rows = [
    ...procedures.served.map((served) => [served.name, served.kind, rate(`p ${served.name}`, served.calls).toFixed(1)]),
    ...topics.published.map((topic) => [topic.topic, "topic", rate(`t ${topic.topic}`, topic.accepted).toFixed(1)]),
    ...topics.subscribed.map((pattern) => [pattern, "subscription", ""]),
  ];
  fill($("names"), rows.slice(0, 200), "Nothing is served or published yet.");
}

/** Repeats a task, never two at one time, and less often while the page is hidden. */
async function every(seconds, task) {
  for (;;) {
    if (!document.hidden) await task().catch(() => {});
    await new Promise((resolve) => setTimeout(resolve, seconds * 1000));
  }
}

$("token").hidden = hasToken();
$("token").addEventListener("click", askToken);
$("theme").addEventListener("click", () => {
  const isDark = getComputedStyle(document.documentElement).colorScheme === "dark";
  document.documentElement.dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("macula-theme", document.documentElement.dataset.theme);
});
if (localStorage.getItem("macula-theme")) document.documentElement.dataset.theme = localStorage.getItem("macula-theme");

const remember = (event) => {
  events.unshift(event);
  if (events.length > EVENTS_MAX) events.pop();
};

function start(recent) {
  let isStale = false;
  recent.forEach(remember);
  showEvents();
  follow((event) => {
    remember(event);
    isStale = tree.hear(event) || isStale;
    showEvents();
  }, (isConnected) => {
    document.body.classList.toggle("away", !isConnected);
    if (isConnected) {
      refreshTree().catch(() => {});
    } else {
      $("ready").textContent = "disconnected";
      $("ready").className = "badge bad";
      notice("The node does not answer. This page continues as soon as it does.");
    }
  });
  every(1, async () => {
    const status = await refreshStatus();
    await Promise.all([refreshMesh(status), refreshNames()]);
  });
  every(2, async () => series.take(await readText("metrics")));
  every(3, async () => refreshLeaders(await read("api/v1/status")));
  every(2, refreshEntities);
  every(2, refreshEntity);
  every(3, refreshQueues);
  every(0.5, async () => {
    if (!isStale) return;
    isStale = false;
    await refreshTree();
  });
  every(10, refreshTree);
  showActor();
}

try {
  start((await read("api/v1/recent-events")).events);
} catch (error) {
  if (error instanceof Refused && error.status === 401) {
    notice("This page needs the token of the node.");
    $("token").hidden = false;
    $("token-dialog").addEventListener("close", ({ target }) => target.returnValue === "save" && location.reload());
    askToken();
  } else {
    start([]);
  }
}
