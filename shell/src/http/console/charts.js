// Charts over time, drawn by uPlot.

const COLORS = ['#2f7de1', '#e08a00', '#1a9e77', '#d0559f', '#8b6fd8', '#8a8f98'];
const DASHES = [[], [8, 3], [2, 3]];

/** The plot of each chart element. uPlot listens on the window, so it has to be destroyed with its page. */
const plots = new Map();
const resized = new ResizeObserver((entries) => {
  for (const { target, contentRect: { width } } of entries) plots.get(target)?.setSize({ width, height: plots.get(target).height });
});

function dropOldCharts() {
  for (const [box, plot] of plots) {
    if (box.isConnected) continue;
    resized.unobserve(box);
    plots.delete(box);
    plot.destroy();
  }
}

/** Each line is a label and a function of a sample. `format` turns a value into text. */
function chart(title, samples, lines, format, height = 130) {
  const box = element('div', { role: 'img', 'aria-label': `${title} over time` });
  const color = (name) => getComputedStyle(document.body).getPropertyValue(name);
  const axis = { stroke: color('--dim'), grid: { stroke: color('--line'), width: 1 }, ticks: { show: false } };
  const times = samples.map((it) => Number(it.unix_seconds));
  const [from, to] = [Math.min(times[0], times.at(-1) - 120), times.at(-1)];
  const time = (it) => clock(it * 1000).slice(to - from > 86400 ? 5 : 11, 16);
  // Without a cursor, the legend shows the newest value.
  const shown = (show) => (plot, value, line, at) => {
    const it = at === null ? plot.data[line].findLast((known) => known !== null) : value;
    return typeof it === 'number' ? show(it) : '–';
  };
  const options = {
    width: 200,
    height,
    cursor: { drag: { x: false }, y: false },
    scales: { x: { range: [from, to] }, y: { range: (_, __, max) => [0, max * 1.1 || 1] } },
    axes: [{ ...axis, size: 26, space: 70, incrs: [1, 2, 5, 10, 20, 30, 60, 180, 720, 1440, 4320].map((it) => it * 60), values: (_, all) => all.map(time) },
      { ...axis, size: 68, ...(format === size && { incrs: Array.from({ length: 50 }, (_, it) => 2 ** it) }), values: (_, all) => all.map((it) => format(it)) }],
    series: [{ label: 'At', value: shown((it) => clock(it * 1000).slice(11)) },
      ...lines.map(([label], index) => ({ label, stroke: COLORS[index], dash: DASHES[index % 3], width: 2, points: { show: true, size: 3, fill: COLORS[index] }, value: shown(format) }))],
  };
  plots.set(box, new uPlot(options, [times, ...lines.map(([, value]) => samples.map(value))], box));
  resized.observe(box);
  return element('figure', {}, element('figcaption', {}, title), box);
}

function loadCharts(samples) {
  const seconds = (micros) => (micros ? micros / 1e6 : null);
  return element('div', { class: 'charts' },
    chart('Requests per second', samples, [['Rate', (it) => (it.requests ?? 0) * 1000 / Math.max(1000, it.millis)]], (it) => count(it.toPrecision(3))),
    chart('Latency', samples, [['Mean', (it) => seconds(it.request_micros)]], duration),
    chart('WAL fsync', samples, [['Mean', (it) => seconds(it.sync_micros)]], duration),
    chart('Size', samples, [['Used', (it) => Number(it.bytes_in_use ?? 0)]], size));
}
