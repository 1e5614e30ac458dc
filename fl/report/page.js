"use strict";
(() => {
  const tip = document.getElementById("tip");
  const outcomes = JSON.parse(document.getElementById("outcomes")?.textContent ?? "{}");

  const show = (x, y, head, rows) => {
    tip.replaceChildren();
    tip.append(Object.assign(document.createElement("b"), { textContent: head }));
    for (const [key, text] of rows) {
      const line = document.createElement("div");
      if (key) line.append(Object.assign(document.createElement("i"), { className: "k-" + key }));
      line.append(text);
      tip.append(line);
    }
    tip.hidden = false;
    const box = tip.getBoundingClientRect();
    tip.style.left = Math.max(4, Math.min(x + 14, innerWidth - box.width - 8)) + "px";
    tip.style.top = (y + 18 + box.height > innerHeight ? y - box.height - 10 : y + 18) + "px";
  };
  const hide = () => { tip.hidden = true; };
  addEventListener("keydown", (event) => { if (event.key === "Escape") hide(); });

  // The listeners are on the document and read their data at each event, because the dashboard updates its elements.
  const on = (kind, selector, handle) => document.addEventListener(kind, (event) => {
    const element = event.target.closest?.(selector);
    if (element) handle(element, event);
  }, true);

  // Charts: select a column with the pointer or the arrow keys.
  const CHART = ".chart:not(.matrix) svg";
  const columns = new WeakMap();
  const dataOf = (svg) => JSON.parse(svg.closest(".chart").querySelector("script").textContent);
  const columnOf = (svg) => columns.get(svg) ?? dataOf(svg).x.length - 1;
  const select = (svg, index, y) => {
    const data = dataOf(svg), box = svg.getBoundingClientRect();
    const column = Math.max(0, Math.min(index, data.x.length - 1));
    columns.set(svg, column);
    svg.querySelector(".cursor").setAttribute("d", `M${data.x[column]} 10V194`);
    const rows = data.rows.filter((row) => row[2][column]).map(([key, name, texts]) => [key, `${name}: ${texts[column]}`]);
    show(box.left + data.x[column] * box.width / 400, y ?? box.top + box.height / 3, data.head[column], rows);
  };
  const leave = (svg, event) => {
    if (event.target !== svg) return;
    svg.querySelector(".cursor").setAttribute("d", "");
    hide();
  };
  on("pointermove", CHART, (svg, event) => {
    const places = dataOf(svg).x, box = svg.getBoundingClientRect(), x = (event.clientX - box.left) * 400 / box.width;
    let best = 0;
    places.forEach((place, i) => { if (Math.abs(place - x) < Math.abs(places[best] - x)) best = i; });
    select(svg, best, event.clientY);
  });
  on("pointerleave", CHART, leave);
  on("blur", CHART, leave);
  on("focus", CHART, (svg) => { if (svg.matches(":focus-visible")) select(svg, columnOf(svg)); });
  on("keydown", CHART, (svg, event) => {
    const to = { ArrowLeft: columnOf(svg) - 1, ArrowRight: columnOf(svg) + 1, Home: 0, End: Infinity }[event.key];
    if (to === undefined) return;
    event.preventDefault();
    select(svg, to);
  });

  // Strips: each cell is one or more rounds.
  on("pointermove", ".strip", (strip, event) => {
    const cells = strip.dataset.cells, { first, last, width } = strip.closest("table").dataset;
    const box = strip.getBoundingClientRect();
    const cell = Math.max(0, Math.min(Math.floor((event.clientX - box.left) * cells.length / box.width), cells.length - 1));
    const from = Number(first) + cell * width, to = Math.min(from + Number(width) - 1, last);
    const [key, text] = outcomes[cells[cell]] ?? ["", "not selected"];
    const site = strip.closest("tr").cells[0].textContent;
    show(event.clientX, event.clientY, `${site}, ${from === to ? "round " + from : `rounds ${from} to ${to}`}`, [[key, text]]);
  });
  on("pointerleave", ".strip", (strip, event) => { if (event.target === strip) hide(); });

  // Tables: click a heading to sort.
  const orders = new Map();
  const nameOf = (table) => table.closest("[aria-label]")?.getAttribute("aria-label");
  const sort = (head, isDown) => {
    const body = head.closest("table").tBodies[0], column = head.cellIndex;
    const value = (row) => row.cells[column].dataset.v ?? row.cells[column].textContent.trim().replace(/^–$/, "");
    const compare = (a, b) => value(a).localeCompare(value(b), undefined, { numeric: true });
    const numbers = (a, b) => (Number(value(a)) || 0) - (Number(value(b)) || 0);
    const order = body.rows[0]?.cells[column].hasAttribute("data-v") ? numbers : compare;
    body.append(...[...body.rows].sort((a, b) => (isDown ? order(b, a) : order(a, b))));
    for (const other of head.parentElement.cells) other.removeAttribute("aria-sort");
    head.setAttribute("aria-sort", isDown ? "descending" : "ascending");
  };
  on("click", ".sortable thead button", (button) => {
    const head = button.closest("th"), isDown = head.getAttribute("aria-sort") !== "descending";
    orders.set(nameOf(head.closest("table")), { heading: head.textContent, isDown });
    sort(head, isDown);
  });
  const prepareTables = (page) => {
    for (const table of page.querySelectorAll(".sortable")) {
      const order = orders.get(nameOf(table));
      for (const head of table.tHead.rows[0].cells) {
        if ("fixed" in head.dataset) continue;
        head.replaceChildren(Object.assign(document.createElement("button"), { type: "button", textContent: head.textContent }));
        if (head.textContent === order?.heading) sort(head, order.isDown);
      }
    }
  };
  prepareTables(document);
  addEventListener("fresh", (event) => prepareTables(event.detail));  // the dashboard is about to show this page
})();
