// Renders the tables that the panels in panels.py return.

import { badge, dateTime, h, prose } from "./dom.js";

const CELLS = {
  badge: ({ text, tone }) => badge(text, tone),
  progress: ({ fraction, text }) => [h("progress", { value: fraction, "aria-label": "Progress" }), text],
  prose: ({ text }) => prose(text),
  time: ({ at_s }) => dateTime(at_s),
};

const cell = (value) => h("td", CELLS[value.type]?.(value) ?? String(value));

export function tablesPage(tables) {
  return tables.map(({ title, columns, rows, empty, note }) =>
    h("section.card.stack",
      h("h2", title),
      rows.length === 0
        ? h("p", prose(empty))
        : h("div.scroll", h("table",
          h("thead", h("tr", columns.map((column) => h("th", { scope: "col" }, column)))),
          h("tbody", rows.map((row) => h("tr", row.map(cell)))))),
      note && h("p.muted", prose(note))));
}
