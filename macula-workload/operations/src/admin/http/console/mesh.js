// The mesh as this node sees it: a drawing for small ones, and a table.

const DRAWN_MAX = 24;
const NS = "http://www.w3.org/2000/svg";
const STATUS = { alive: "good", suspected: "warn", suspect: "warn", dead: "bad", gone: "bad", left: "bad" };

export const nameOf = (node) => node?.node_name ?? node?.node?.slice(0, 8) ?? "–";

const draw = (name, attributes, ...children) => {
  const element = document.createElementNS(NS, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
};

const PATHS = { lan: "LAN", punched: "punched", tcp: "direct over TCP" };

// Returns the path to a connected node, and the reason if it is not direct.
function pathOf({ path, path_reason: reason, via }) {
  const over = path === "relayed_tcp" ? " over TCP" : "";
  const kind = via ? `relayed by ${via.slice(0, 8)}${over}` : (PATHS[path] ?? "direct");
  return reason ? `${kind} (${reason.replaceAll("_", " ")})` : kind;
}

export class Mesh {
  #graph; #table; #count;

  constructor({ graph, table, count }) {
    [this.#graph, this.#table, this.#count] = [graph, table, count];
  }

  show(self, { peers }, { connections }) {
    const links = new Map(connections.filter((link) => !link.leaving).map((link) => [link.node, link]));
    const nodes = peers.map((peer) => ({ ...peer, link: links.get(peer.node) }));
    nodes.sort((a, b) => nameOf(a).localeCompare(nameOf(b)));
    this.#count.textContent = `${nodes.length + 1} nodes, ${links.size} connected`;
    this.#fill(nodes);
    this.#graph.replaceChildren(...(nodes.length && nodes.length <= DRAWN_MAX ? [this.#draw(self, nodes)] : []));
  }

  #fill(nodes) {
    const rows = nodes.slice(0, 500).map((node) => {
      const row = document.createElement("tr");
      const cell = (text, name) => {
        const cell = document.createElement("td");
        if (name) cell.className = name;
        cell.textContent = text;
        return cell;
      };
      const status = cell(node.status);
      status.className = STATUS[node.status] ?? "";
      const path = node.link ? pathOf(node) : "not connected";
      const took = node.link?.round_trip_ms;
      const first = cell(nameOf(node));
      first.title = node.node;
      row.append(first, status, cell(path, node.link ? "" : "muted"), cell(took === undefined || took === null ? "–" : `${took.toFixed(took < 10 ? 1 : 0)} ms`, "number"));
      return row;
    });
    this.#table.tBodies[0].replaceChildren(...rows);
  }

  #draw(self, nodes) {
    const [width, height] = [560, 240];
    const svg = draw("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": `This node and ${nodes.length} others` });
    const [cx, cy] = [width / 2, height / 2];
    const lines = draw("g", {});
    const dots = draw("g", {});
    const dot = (x, y, node, own) => {
      const kind = own ? "own" : (STATUS[node.status] ?? "");
      const label = draw("text", { x, y: y + 26, "text-anchor": "middle" }, nameOf(node));
      return draw("g", {}, draw("circle", { cx: x, cy: y, r: own ? 12 : 9, class: kind }), label);
    };
    nodes.forEach((node, index) => {
      const angle = (2 * Math.PI * index) / nodes.length - Math.PI / 2 + (nodes.length <= 2 ? Math.PI / 2 : 0);
      const [x, y] = [cx + 210 * Math.cos(angle), cy + 82 * Math.sin(angle) - 4];
      if (node.link) {
        const kind = node.via ? "link relayed" : "link";
        lines.append(draw("line", { x1: cx, y1: cy, x2: x, y2: y, class: kind }));
        const took = node.link.round_trip_ms;
        if (took) lines.append(draw("text", { x: (cx + x) / 2, y: (cy + y) / 2 - 5, "text-anchor": "middle", class: "took" }, `${took.toFixed(1)} ms`));
      }
      dots.append(dot(x, y, node, false));
    });
    dots.append(dot(cx, cy, self, true));
    svg.append(lines, dots);
    return svg;
  }
}
