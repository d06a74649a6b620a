// Charts of host I/O, from the load history that the nodes keep.

import { use } from "./api.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { card, chooser, loaded, note } from "./widgets.js";

const HEIGHT_PX = 150;
const GAP_BAR_PX = 4;
const REFRESH_MS = 5000;
const RANGES = [
  ["hour", "Last hour"],
  ["recent", "Last 5 minutes"],
];
// The fields are those of reads and of writes.
const CHARTS = [
  { id: "iops", title: "IOPS", fields: ["read_iops", "write_iops"], unit: format.number, scaleMin: 10 },
  {
    id: "throughput",
    title: "Throughput",
    fields: ["read_bytes_per_second", "written_bytes_per_second"],
    unit: format.throughput,
    scaleMin: 1e6,
  },
  {
    id: "latency",
    title: "Mean latency",
    fields: ["read_latency_us", "write_latency_us"],
    unit: format.latency,
    scaleMin: 100,
  },
];

let range = "hour";
// The history that the charts of the current page show.
let history = null;
const plots = new Map();

/** Formats one field of a point. A rate that lacks a gateway is a lower bound. */
function valueOf(point, field, unit) {
  if (!point?.rates) return "unknown";
  if (point.rates[field] === null) return point.is_partial ? "unknown" : "idle";
  return (point.is_partial && unit !== format.latency ? "\u2265 " : "") + unit(point.rates[field]);
}

function gapNote({ gaps }) {
  const nodes = [...new Set(gaps.map((gap) => gap.node))];
  return nodes.length > 0 && note(`Below the grey bar, the I/O through ${format.names(nodes)} is unknown.`);
}

/** Returns the frames of the charts of the history at `path`, which `drawCharts` fills once they are in the document. */
export function charts(path) {
  const [shown, recent] = [range, "recent"].map((it) => use(`${path}?range=${it}`, REFRESH_MS));
  const current = recent.isStale ? null : recent.data.points.at(-1);
  history = shown.data;
  const chart = ({ id, title, fields, unit }) => {
    const entry = (name, index) =>
      h(`span.${name}`, {}, `${name} `, h("strong", {}, valueOf(current, fields[index], unit)));
    const label = `Chart: ${title}`;
    return card(title, [
      h("p.legend", {}, ["read", "write"].map(entry)),
      h("div.plot", { id, "data-key": id, "data-opaque": true, role: "img", "aria-label": label }),
    ]);
  };
  const period = chooser("Period", RANGES, range, (value) => (range = value));
  return h("section.stack.charts", { "aria-label": "Host I/O" }, [
    h("header", {}, h("div.wrap", {}, h("h2", {}, "Host I/O"), history && gapNote(history)), period),
    loaded(shown, () => h("div.columns.three", {}, CHARTS.map(chart))),
  ]);
}

/** Draws a bar above the intervals that lack a gateway. The I/O through the other gateways stays easy to read. */
function markGaps(plot, color) {
  const { ctx, bbox } = plot;
  const x = (ms) => Math.round(plot.valToPos(ms / 1000, "x", true));
  ctx.save();
  ctx.fillStyle = color;
  for (const { start_ms, is_partial } of history?.points ?? []) {
    const [left, right] = [-0.5, 0.5].map((side) => x(start_ms + side * history.interval_ms));
    const [from, to] = [Math.max(left, bbox.left), Math.min(right, bbox.left + bbox.width)];
    if (is_partial) ctx.fillRect(from, bbox.top, to - from, GAP_BAR_PX * devicePixelRatio);
  }
  ctx.restore();
}

function createPlot(element, { fields, unit, scaleMin }) {
  const color = (name) => getComputedStyle(element).getPropertyValue(`--${name}`).trim();
  const font = `11px ${getComputedStyle(element).fontFamily}`;
  const axis = { stroke: () => color("muted"), font, ticks: { show: false } };
  // A value between two gaps has no line.
  const isolated = ({ data }, series) =>
    data[series].flatMap((value, at, all) =>
      value != null && (all[at - 1] ?? all[at + 1]) == null ? [at] : [],
    );
  const line = (name) => ({
    stroke: () => color(name),
    fill: () => `${color(name)}18`,
    width: 2,
    points: { show: false, filter: isolated, size: 4, fill: () => color(name) },
  });
  const tip = h("div.tip", { hidden: true });
  const showTip = ({ cursor: { idx } }) => {
    const point = history?.points[idx];
    const [read, write] = fields.map((field) => valueOf(point, field, unit));
    tip.hidden = !point;
    tip.textContent = `${format.clock(point?.start_ms)}  read ${read}  write ${write}`;
  };
  element.append(tip);
  const options = {
    width: element.clientWidth,
    height: HEIGHT_PX,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    hooks: { setCursor: [showTip], drawClear: [(plot) => markGaps(plot, `${color("muted")}80`)] },
    scales: { y: { range: (_, __, max) => [0, Math.max(max * 1.15, scaleMin)] } },
    axes: [
      {
        ...axis,
        size: 22,
        space: 50,
        incrs: [60, 120, 300, 600, 900, 1800],
        grid: { show: false },
        values: (_, all) => all.map((s) => format.clock(s * 1000).slice(0, 5)),
      },
      {
        ...axis,
        size: 62,
        grid: { stroke: () => color("border"), width: 1 },
        values: (_, all) => all.map(unit),
      },
    ],
    series: [{}, line("read"), line("write")],
  };
  return new uPlot(options, [[], [], []], element);
}

export function drawCharts() {
  const { theme } = document.documentElement.dataset;
  for (const chart of CHARTS) {
    const element = document.getElementById(chart.id);
    if (plots.get(chart)?.plot.root.isConnected === false) {
      plots.get(chart).plot.destroy();
      plots.delete(chart);
    }
    if (!element) continue;
    const drawn = plots.get(chart) ?? { plot: createPlot(element, chart) };
    const { plot } = drawn;
    plots.set(chart, { plot, history, theme });
    if (plot.width !== element.clientWidth) plot.setSize({ width: element.clientWidth, height: HEIGHT_PX });
    if (drawn.history === history && drawn.theme === theme) continue;
    const series = (field) => history.points.map((point) => point.rates?.[field] ?? null);
    plot.setData([history.points.map((point) => point.start_ms / 1000), ...chart.fields.map(series)]);
  }
}
