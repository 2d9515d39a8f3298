// Small time series, made of the metrics that Prometheus reads.

const KEPT = 120;
const SHOWN_MIN = 15;

/** Sums a metric over its labels, for which `wanted` may decide. */
export function sum(text, name, wanted = () => true) {
  let total = 0;
  for (const line of text.split("\n")) {
    if (!line.startsWith(name)) continue;
    const rest = line.slice(name.length);
    if (rest[0] !== "{" && rest[0] !== " ") continue;
    const end = rest.lastIndexOf(" ");
    if (wanted(rest.slice(0, end))) total += Number(rest.slice(end + 1)) || 0;
  }
  return total;
}

const short = (value) => {
  if (value >= 1e9) return `${(value / 1e9).toFixed(1)} G`;
  if (value >= 1e6) return `${(value / 1e6).toFixed(1)} M`;
  if (value >= 1e4) return `${(value / 1e3).toFixed(1)} k`;
  return value >= 100 || Number.isInteger(value) ? Math.round(value).toLocaleString() : value.toFixed(1);
};

const TILES = [
  { title: "Calls", unit: "/s", of: (m) => sum(m, "macula_remote_calls_total") + sum(m, "macula_remote_questions_total"), rate: true },
  { title: "Messages delivered", unit: "/s", of: (m) => sum(m, "macula_pubsub_copies_total", (labels) => labels.includes('"delivered"')), rate: true },
  { title: "Key-value requests", unit: "/s", of: (m) => sum(m, "macula_kv_requests_total"), rate: true },
  { title: "Connections", unit: "", of: (m) => sum(m, "macula_pool_connections") },
  { title: "Restarts", unit: "/min", of: (m) => sum(m, "macula_supervision_restarts_total"), rate: true, times: 60 },
  { title: "Busy threads", unit: "", of: (m) => sum(m, "macula_runtime_busy_seconds"), rate: true },
  { title: "Memory", unit: "B", of: (m) => sum(m, "process_resident_memory_bytes") },
];

export class Series {
  #tiles;

  constructor(box) {
    this.#tiles = TILES.map((tile) => {
      const element = document.createElement("div");
      element.className = "tile";
      element.innerHTML = '<span class="muted"></span><strong>–</strong><svg viewBox="0 0 120 32" preserveAspectRatio="none" aria-hidden="true"><path class="area"/><path class="line"/></svg>';
      element.firstChild.textContent = tile.title;
      box.append(element);
      return { ...tile, element, values: [], last: null };
    });
  }

  take(metrics) {
    const now = performance.now();
    for (const tile of this.#tiles) {
      const total = tile.of(metrics);
      let value = total;
      if (tile.rate) {
        const last = tile.last;
        tile.last = { total, now };
        // A restarted process counts from zero.
        if (!last || total < last.total) continue;
        value = ((total - last.total) / ((now - last.now) / 1000)) * (tile.times ?? 1);
      }
      tile.values.push(value);
      if (tile.values.length > KEPT) tile.values.shift();
      tile.element.querySelector("strong").textContent = short(value) + tile.unit;
      const max = Math.max(...tile.values, 1e-9) * 1.15;
      // The first minute has the whole width.
      const shown = Math.max(tile.values.length, SHOWN_MIN);
      const x = (index) => (120 * index) / (shown - 1);
      const start = shown - tile.values.length;
      const points = tile.values.map((value, index) => `${x(start + index).toFixed(1)},${(31 - (30 * value) / max).toFixed(1)}`);
      const [area, line] = tile.element.querySelectorAll("path");
      line.setAttribute("d", `M${points.join("L")}`);
      area.setAttribute("d", `M${x(start).toFixed(1)},32L${points.join("L")}L120,32Z`);
    }
  }
}
