// Live charts of host I/O, from the differences between samples of cumulative counters.

import { use } from "./api.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { card, loaded, notices } from "./widgets.js";

const WINDOW_S = 300;
const WINDOW_S_MIN = 60;
// A longer interval between samples, as in a hidden tab, is drawn as a gap.
const INTERVAL_S_MAX = 30;
const HEIGHT_PX = 150;
const CHARTS = [
  { key: "iops", title: "IOPS", unit: format.number, scaleMin: 10 },
  { key: "throughput", title: "Throughput", unit: format.throughput, scaleMin: 1e6 },
  { key: "latency", title: "Mean latency", unit: format.latency, scaleMin: 100 },
];

let points = [];
let previous = null;
const plots = new Map();

const useLoad = () => use("/v1/load/total", 2000);

function counters({ io, read_latency: read, write_latency: write }) {
  const timed = ({ buckets }) => buckets.reduce((sum, bucket) => sum + bucket.count, 0);
  const latencies = [read.total_us, write.total_us, timed(read), timed(write)];
  return [io.reads, io.writes, io.read_bytes, io.written_bytes, ...latencies];
}

/** Returns [read, write] for each chart, or null if the samples are not comparable. */
export function rates(before, after) {
  const seconds = (after.uptime_ms - before.uptime_ms) / 1000;
  const earlier = counters(before);
  const deltas = counters(after).map((value, index) => value - earlier[index]);
  // A node that reports again adds all its past I/O to the sums.
  const hasSameNodes = String(before.unreported_nodes) === String(after.unreported_nodes);
  const hasShrunk = after.volumes < before.volumes || deltas.some((delta) => delta < 0);
  if (!hasSameNodes || hasShrunk || seconds <= 0 || seconds > INTERVAL_S_MAX) return null;
  const [reads, writes, readBytes, writtenBytes, readUs, writeUs, timedReads, timedWrites] = deltas;
  return {
    iops: [reads / seconds, writes / seconds],
    throughput: [readBytes / seconds, writtenBytes / seconds],
    latency: [timedReads ? readUs / timedReads : null, timedWrites ? writeUs / timedWrites : null],
  };
}

/** Records the newest sample. Runs on every page, so that navigation leaves no gaps. */
export function sample() {
  const { data, receivedMs } = useLoad();
  if (!data || data === previous) return;
  const time = receivedMs / 1000;
  points = points.filter((point) => point.time > time - WINDOW_S && point.time < time);
  points.push({ time, rates: previous && rates(previous, data) });
  previous = data;
}

/** Returns the frames of the charts, which `drawCharts` fills once they are in the document. */
export function charts() {
  const load = useLoad();
  const current = load.isStale ? null : points.at(-1)?.rates;
  const chart = ({ key, title, unit }) => {
    const value = (index) => (current?.[key][index] === null ? "idle" : unit(current?.[key][index]));
    const entry = (name, index) => h(`span.${name}`, {}, `${name} `, h("strong", {}, value(index)));
    const label = `Chart: ${title}`;
    return card(title, [
      h("p.legend", {}, ["read", "write"].map(entry)),
      h("div.plot", { id: key, "data-key": key, "data-opaque": true, role: "img", "aria-label": label }),
    ]);
  };
  return loaded(load, ({ unreported_nodes: missing }) => [
    h("div.columns.three", {}, CHARTS.map(chart)),
    missing.length > 0 &&
      notices([`The charts lack the I/O of nodes that do not report: ${missing.join(", ")}.`]),
  ]);
}

function createPlot(element, { unit, scaleMin }) {
  const color = (name) => getComputedStyle(element).getPropertyValue(`--${name}`).trim();
  const font = `11px ${getComputedStyle(element).fontFamily}`;
  const axis = { stroke: () => color("muted"), font, ticks: { show: false } };
  const line = (name) => ({
    stroke: () => color(name),
    fill: () => `${color(name)}18`,
    width: 2,
    points: { show: false },
  });
  const tip = h("div.tip", { hidden: true });
  const showTip = ({ cursor: { idx }, data }) => {
    const [time, ...values] = data.map((series) => series[idx]);
    const [read, write] = values.map((value) => (value == null ? "-" : unit(value)));
    tip.hidden = idx == null;
    tip.textContent = `${format.clock(time * 1000)}  read ${read}  write ${write}`;
  };
  element.append(tip);
  const options = {
    width: element.clientWidth,
    height: HEIGHT_PX,
    padding: [8, 22, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    hooks: { setCursor: [showTip] },
    scales: {
      x: { range: () => [Math.min(points[0].time, points.at(-1).time - WINDOW_S_MIN), points.at(-1).time] },
      y: { range: (_, __, max) => [0, Math.max(max * 1.15, scaleMin)] },
    },
    axes: [
      {
        ...axis,
        size: 22,
        space: 80,
        grid: { show: false },
        values: (_, all) => all.map((s) => format.clock(s * 1000)),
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
  for (const chart of CHARTS) {
    const element = document.getElementById(chart.key);
    if (plots.get(chart)?.root.isConnected === false) {
      plots.get(chart).destroy();
      plots.delete(chart);
    }
    if (!element) continue;
    if (!plots.has(chart)) plots.set(chart, createPlot(element, chart));
    const plot = plots.get(chart);
    if (plot.width !== element.clientWidth) plot.setSize({ width: element.clientWidth, height: HEIGHT_PX });
    const version = `${points.at(-1).time} ${document.documentElement.dataset.theme}`;
    if (plot.root.dataset.version === version) continue;
    plot.root.dataset.version = version;
    const series = (index) => points.map((point) => point.rates?.[chart.key][index] ?? null);
    plot.setData([points.map((point) => point.time), series(0), series(1)]);
  }
}
