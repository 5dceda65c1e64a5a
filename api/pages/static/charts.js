// Draws each <live-chart> with Plotly. The server makes the figure: see views/charts.py.

const REDRAW_MS = 3000;
const CONFIG = { displayModeBar: false, responsive: true, showTips: false, doubleClick: "autosize", showAxisDragHandles: false };
const charts = () => document.querySelectorAll("live-chart");

// Plotly knows no CSS variables, so let the browser resolve them.
function resolveColor(key, value) {
  if (!/^var\(--[\w-]+\)$/.test(value)) return value;
  const probe = document.head;
  probe.style.color = value;
  return getComputedStyle(probe).color;
}

// An exponential moving average that does not lean toward its start. Gaps stay.
function smooth(values, weight) {
  let sum = 0, total = 0;
  return values.map((value) => (value === null ? null : (sum = sum * weight + value) / (total = total * weight + 1)));
}

// Changes the page's address, and asks page.js for the data that belong to it.
function setQuery(changes) {
  const url = new URL(location);
  for (const [name, value] of Object.entries(changes)) value ? url.searchParams.set(name, value) : url.searchParams.delete(name);
  history.replaceState(null, "", url);
  for (const chart of charts()) chart.awaitsData = true;
  dispatchEvent(new Event("refresh"));
}

customElements.define("live-chart", class extends HTMLElement {
  static observedAttributes = ["figure"];

  // Drawing is costly, and takes away the values that the reader points at. So only an answer to the reader is drawn at once.
  attributeChangedCallback() {
    if (!this.plot || this.awaitsData) return this.draw();
    this.timer ??= setInterval(() => (matchMedia("(hover)").matches && this.matches(":hover")) || this.draw(), REDRAW_MS);
  }

  draw() {
    const { data, layout } = JSON.parse(this.getAttribute("figure"), resolveColor);
    const weight = Number(document.getElementById("smoothing")?.value ?? 0);
    for (const trace of data) if (trace.meta === "smooth") trace.y = smooth(trace.y, weight);
    if (matchMedia("(pointer: coarse)").matches) layout.dragmode = false; // a finger scrolls the page
    const isNew = !this.plot;
    this.plot ??= this.appendChild(document.createElement("div"));
    this.plot.style.height = `${layout.height}px`; // after a resize, Plotly takes its element's height
    this.awaitsData = false;
    this.timer = clearInterval(this.timer);
    Plotly.react(this.plot, data, layout, CONFIG);
    if (isNew) this.listen();
  }

  listen() {
    this.plot.on("plotly_click", ({ points: [{ data, pointIndex }] }) => data.links && location.assign(this.dataset.root + data.links[pointIndex]));
    if (!("reloads" in this.dataset)) return;
    this.plot.on("plotly_relayout", (change) => {
      const seconds = (end) => change[`xaxis.range[${end}]`] && new Date(change[`xaxis.range[${end}]`].replace(/^[\d-]+$/, "$& 00:00")) / 1000;
      if (seconds(0) || change["xaxis.autorange"]) setQuery({ since: seconds(0), until: seconds(1), last: null });
    });
  }
});

const drawAll = () => charts().forEach((chart) => chart.draw());
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawAll);
document.addEventListener("input", ({ target }) => {
  if (target.id === "smoothing") drawAll();
  if (target.matches("[data-query]")) setQuery({ [target.name]: target.value });
});
