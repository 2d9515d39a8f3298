// The supervision tree: only the rows in view are in the document, so 100,000 actors are no problem.

const ROW = 28;
const STATES = { down: "bad", restarting: "warn", starting: "warn", stopping: "warn", running: "good" };

/** What an event of an actor makes of its state. */
const AFTER = {
  started: "running", exited: "down", restarting: "restarting", stopped: "down", start_failed: "down", hung: "stopping",
};

export const reasonText = (reason) => {
  if (!reason) return "";
  const detail = reason.message ?? reason.info ?? (reason.reason ? reasonText(reason.reason) : "");
  return detail ? `${reason.kind}: ${detail}` : reason.kind.replaceAll("_", " ");
};

export class Tree {
  #box; #count; #filter; #failing; #onSelect;
  #root = null;
  #nodes = new Map();
  #open = new Set(["", "workload"]);
  #rows = [];
  #selected = "workload";
  #canvas = document.createElement("div");

  constructor(box, { count, filter, failing, onSelect }) {
    [this.#box, this.#count, this.#filter, this.#failing, this.#onSelect] = [box, count, filter, failing, onSelect];
    this.#canvas.className = "canvas";
    box.append(this.#canvas);
    box.addEventListener("scroll", () => this.#draw());
    box.addEventListener("keydown", (event) => this.#key(event));
    box.addEventListener("click", (event) => this.#click(event));
    filter.addEventListener("input", () => this.#arrange());
    failing.addEventListener("change", () => this.#arrange());
    new ResizeObserver(() => this.#draw()).observe(box);
  }

  get selected() { return this.#nodes.get(this.#selected); }

  /** Takes a snapshot of the whole tree. */
  show(root) {
    this.#root = root;
    this.#nodes.clear();
    const add = (node, parent) => {
      node.parent = parent;
      this.#nodes.set(node.path, node);
      for (const child of node.children ?? []) add(child, node);
    };
    add(root, null);
    this.#arrange();
  }

  /** Takes an event, so that the tree is right before the next snapshot. */
  hear(event) {
    const change = event.what?.life;
    const node = this.#nodes.get(event.path);
    if (!change || !AFTER[change.change]) return false;
    if (!node) return true;
    node.state = AFTER[change.change];
    if (event.incarnation) node.incarnation = event.incarnation;
    if (change.reason) node.last_exit = change.reason;
    if (change.change === "restarting") node.restarts += 1;
    node.changed = performance.now();
    this.#arrange();
    return false;
  }

  #arrange() {
    if (!this.#root) return;
    const text = this.#filter.value.trim().toLowerCase();
    const failing = this.#failing.checked;
    const rows = [];
    let bad = 0;
    for (const node of this.#nodes.values()) if (node.state !== "running") bad += 1;
    const walk = (node, depth) => {
      rows.push({ node, depth });
      if (this.#open.has(node.path)) for (const child of node.children ?? []) walk(child, depth + 1);
    };
    if (text || failing) {
      for (const node of this.#nodes.values()) {
        if (failing && node.state === "running") continue;
        if (text && !node.path.toLowerCase().includes(text)) continue;
        rows.push({ node, depth: 0, whole: true });
      }
    } else {
      walk(this.#root, 0);
    }
    this.#rows = rows;
    const all = this.#nodes.size.toLocaleString();
    this.#count.textContent = bad ? `${all} actors, ${bad.toLocaleString()} not running` : `${all} actors, all running`;
    this.#count.classList.toggle("bad", bad > 0);
    this.#draw();
    this.#onSelect(this.selected);
  }

  #draw() {
    this.#canvas.style.height = `${this.#rows.length * ROW}px`;
    const first = Math.max(0, Math.floor(this.#box.scrollTop / ROW) - 4);
    const last = Math.min(this.#rows.length, first + Math.ceil(this.#box.clientHeight / ROW) + 8);
    const drawn = this.#rows.slice(first, last).map((row, index) => this.#row(row, first + index));
    this.#canvas.replaceChildren(...drawn);
    const active = this.#rows.findIndex((row) => row.node.path === this.#selected);
    if (active >= first && active < last) this.#box.setAttribute("aria-activedescendant", `row-${active}`);
    else this.#box.removeAttribute("aria-activedescendant");
  }

  #row({ node, depth, whole }, index) {
    const row = document.createElement("div");
    const isParent = (node.children ?? []).length > 0;
    row.id = `row-${index}`;
    row.className = "row";
    row.dataset.path = node.path;
    row.style.top = `${index * ROW}px`;
    row.style.paddingInlineStart = `${10 + depth * 18}px`;
    row.setAttribute("role", "treeitem");
    row.setAttribute("aria-level", depth + 1);
    row.setAttribute("aria-selected", node.path === this.#selected);
    if (isParent && !whole) row.setAttribute("aria-expanded", this.#open.has(node.path));
    if (node.changed && performance.now() - node.changed < 1500) row.classList.add("changed");
    const part = (name, text) => {
      const span = document.createElement("span");
      span.className = name;
      span.textContent = text;
      return span;
    };
    const name = whole ? node.path || "root" : node.path.split("/").pop() || "root";
    row.append(
      part("twisty", isParent && !whole ? (this.#open.has(node.path) ? "▾" : "▸") : ""),
      part(`dot ${STATES[node.state]}`, ""),
      part(node.kind === "supervisor" ? "name supervisor" : "name", name),
    );
    if (isParent && !this.#open.has(node.path) && !whole) row.append(part("muted", node.children.length.toLocaleString()));
    if (node.state !== "running") row.append(part(`state ${STATES[node.state]}`, node.state));
    if (node.restarts) row.append(part("restarts", `↻ ${node.restarts}`));
    return row;
  }

  #toggle(path, open) {
    if (open ?? !this.#open.has(path)) this.#open.add(path);
    else this.#open.delete(path);
    this.#arrange();
  }

  #select(path) {
    this.#selected = path;
    const index = this.#rows.findIndex((row) => row.node.path === path);
    const top = index * ROW;
    if (top < this.#box.scrollTop) this.#box.scrollTop = top;
    if (top + ROW > this.#box.scrollTop + this.#box.clientHeight) this.#box.scrollTop = top + ROW - this.#box.clientHeight;
    this.#draw();
    this.#onSelect(this.selected);
  }

  #click(event) {
    const row = event.target.closest(".row");
    if (!row) return;
    if (event.target.classList.contains("twisty")) this.#toggle(row.dataset.path);
    else this.#select(row.dataset.path);
  }

  #key(event) {
    const at = this.#rows.findIndex((row) => row.node.path === this.#selected);
    const row = this.#rows[at];
    const page = Math.max(1, Math.floor(this.#box.clientHeight / ROW) - 1);
    const goes = { ArrowDown: at + 1, ArrowUp: at - 1, PageDown: at + page, PageUp: at - page, Home: 0, End: this.#rows.length - 1 };
    if (event.key in goes) {
      const to = Math.min(this.#rows.length - 1, Math.max(0, goes[event.key]));
      if (this.#rows[to]) this.#select(this.#rows[to].node.path);
    } else if (event.key === "ArrowRight" && row) {
      const isClosed = (row.node.children ?? []).length > 0 && !this.#open.has(row.node.path);
      if (isClosed) this.#toggle(row.node.path, true);
      else if (row.node.children?.[0]) this.#select(row.node.children[0].path);
    } else if (event.key === "ArrowLeft" && row) {
      if (this.#open.has(row.node.path) && (row.node.children ?? []).length) this.#toggle(row.node.path, false);
      else if (row.node.parent) this.#select(row.node.parent.path);
    } else if (event.key === "Enter" && row) {
      this.#toggle(row.node.path);
    } else {
      return;
    }
    event.preventDefault();
  }
}
