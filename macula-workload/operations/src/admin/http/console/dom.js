// Elements and tables.

export const $ = (id) => document.getElementById(id);

export const make = (name, { text, kind, title } = {}, ...children) => {
  const element = document.createElement(name);
  if (kind) element.className = kind;
  if (title) element.title = title;
  if (text !== undefined) element.textContent = text;
  element.append(...children);
  return element;
};

export const duration = (seconds) => {
  const units = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];
  const at = units.findIndex(([, size]) => seconds >= size);
  if (at < 0) return "0 s";
  const [unit, size] = units[at];
  const rest = units[at + 1];
  const whole = Math.floor(seconds / size);
  const more = rest ? Math.floor((seconds % size) / rest[1]) : 0;
  return more ? `${whole} ${unit} ${more} ${rest[0]}` : `${whole} ${unit}`;
};

export function fill(table, rows, nothing) {
  const heads = table.tHead.rows[0].cells;
  const cells = (row) => row.map((content, index) => make("td", { kind: heads[index].className }, content ?? ""));
  const body = rows.map((row) => make("tr", {}, ...cells(row)));
  const none = make("td", { text: nothing, kind: "muted" });
  none.colSpan = heads.length;
  table.tBodies[0].replaceChildren(...(body.length ? body : [make("tr", {}, none)]));
}
