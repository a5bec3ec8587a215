// The report's charts, as Plotly traces and layouts.

const short = value => value >= 1000 ? Math.round(value).toLocaleString("en") : String(+value.toPrecision(3));
const BYTES = [[1e12, "TB"], [1e9, "GB"], [1e6, "MB"], [1e3, "kB"], [1, "B"]];
const SECONDS = [[3600, "h"], [1, "s"], [1e-3, "ms"], [1e-6, "µs"]];
const RATES = [[1e12, "Tbit/s"], [1e9, "Gbit/s"], [1e6, "Mbit/s"], [1e3, "kbit/s"], [1, "bit/s"]];
const chooseUnit = (units, value) => units.find(([size]) => value >= size) ?? units.at(-1);
const format = (units, value, [size, unit] = chooseUnit(units, value)) => `${short(value / size)} ${unit}`;
// Plotly reads tags in text, and does not wrap it
const literal = text => (text.match(/\S.{0,35}(?=\s|$)|\S{36}/gu) ?? [])
  .map(line => line.replace(/[&<>]/g, character => `&#${character.charCodeAt(0)};`)).join("<br>");
const stroke = ({ color, dashes }) => ({ color, width: 2, dash: dashes.map(length => `${length}px`).join(",") || "solid" });
const axis = (text, more) => ({ title: { text, standoff: 8 }, automargin: true, zeroline: false, showline: true, linecolor: "#777", gridcolor: "#e4e4e4", ...more });
// Plotly would label all nine digits of a short log axis, and 20 as "2"
const LOG = { type: "log", minorloglabels: "complete", exponentformat: "none", separatethousands: true, nticks: 4 };
const rule = (along, at, line, text, position) => ({
  type: "line", layer: "below", line, label: { text, font: { size: 11, color: "#555" }, ...position },
  ...along === "x" ? { xref: "paper", x0: 0, x1: 1, y0: at, y1: at } : { yref: "paper", y0: 0, y1: 1, x0: at, x1: at },
});

function plot(box, traces, { height = 360, ...layout }, origin = "") {
  const names = traces.filter(trace => trace.name).map(trace => trace.name.split("<br>"));
  const columns = Math.max(1, Math.floor((box.clientWidth - 70) / (50 + 6.5 * Math.max(0, ...names.flat().map(line => line.length)))));
  height += 20 * Math.ceil(names.flat().length / columns);
  box.style.height = `${height}px`;
  return Plotly.react(box, traces, {
    margin: { l: 10, r: 28, t: origin ? 46 : 26, b: 10 }, font: { family: "system-ui, sans-serif", color: "#222" },
    title: { text: literal(origin).replaceAll("<br>", " "), font: { size: 11 }, x: 1, xref: "paper", y: 1, yref: "paper", yanchor: "bottom", pad: { b: 5 } },
    showlegend: names.length > 0, legend: { orientation: "h", yref: "container", y: 0, yanchor: "bottom", traceorder: "normal", maxheight: 0.7, uirevision: 1 },
    // on a touch screen, dragging scrolls the page until the zoom button is pressed
    dragmode: matchMedia("(pointer: coarse)").matches ? false : "zoom", hoverlabel: { namelength: -1 }, ...layout,
  }, {
    responsive: true, displaylogo: false, displayModeBar: true, showTips: false,
    // the default buttons include one that uploads the chart
    modeBarButtons: [["zoom2d", "pan2d", "zoomIn2d", "zoomOut2d", "resetScale2d"]],
  });
}

function plotTimes(box, { rates, styles }, stop, network, origin) {
  const [size, unit] = chooseUnit(SECONDS, 10 * Math.min(...stop.lines.flatMap(line => line.seconds)));
  const trace = (name, seconds, more) => ({
    name: literal(name), x: rates, y: seconds.map(value => value / size), text: seconds.map(value => format(SECONDS, value)), hoverinfo: "text+name", ...more,
  });
  // by its uid, a line stays hidden when the target changes
  const uid = name => `method${Object.keys(styles).indexOf(name)}`;
  const traces = [
    ...stop.lines.map(({ name, seconds, factor }) => trace(name, seconds, {
      uid: uid(name), mode: "lines+markers", line: stroke(styles[name]),
      error_y: {
        visible: factor[0] !== null, width: 0, thickness: 1.2, color: styles[name].color,
        array: seconds.map((value, at) => value / size * (factor[at] - 1)), arrayminus: seconds.map((value, at) => value / size * (1 - 1 / factor[at])),
      },
    })),
    ...stop.missed.map(name => ({ name: literal(`${name}: not reached`), uid: uid(name), x: [rates[0]], y: [null], mode: "none" })),
  ];
  if (stop.alone) traces.push(trace(stop.alone.name, rates.map(() => stop.alone.seconds), { uid: "alone", mode: "lines", opacity: 0.7, line: { color: "#999", width: 4 } }));
  const span = Math.log10(rates.at(-1) / rates[0]), share = rate => Math.log10(rate / rates[0]) / span;
  const crossovers = stop.crossovers.map((rate, at, all) => rule("y", rate, { color: "#777", width: 1 },
    at && share(rate) - share(all[at - 1]) < 0.05 ? "" : format(RATES, rate), { textposition: "end", textangle: -90, xanchor: "right", yanchor: "bottom" }));
  return plot(box, traces, {
    xaxis: axis("Bandwidth per link (bit/s, log scale)", { ...LOG, tickformat: "~s", hoverformat: ".3~s" }),
    yaxis: axis(`Simulated time (${unit}, log scale)<br>to ${literal(stop.goal)}`, { ...LOG, nticks: 6 }), hovermode: "x unified", uirevision: 1,
    shapes: [rule("y", rates[network], { color: "rgba(0, 114, 178, 0.15)", width: 12 }, ""), ...crossovers],
  }, origin);
}

function plotCurves(box, { lines, loss, limits }, { over, network, logX, logY, whole, target, view }, origin) {
  const [size, unit] = over.units ? chooseUnit(over.units, Math.max(...lines.flatMap(over.of))) : [1, ""];
  const traces = lines.flatMap((line, index) => {
    const x = over.of(line).map(value => value / size), shared = { x, mode: "lines", legendgroup: `method${index}` };
    const edge = (sign, fill) => ({
      ...shared, y: line.loss.map((value, at) => value === null ? null : value + sign * line.half[at]),
      fill, fillcolor: `${line.color}22`, line: { width: 0 }, showlegend: false, hoverinfo: "skip",
    });
    const text = line.loss.map((value, at) => value?.toPrecision(4) + (line.half?.[at] ? ` ± ${line.half[at].toPrecision(2)}` : ""));
    const mean = { ...shared, name: literal(line.name), y: line.loss, text, hoverinfo: "x+text+name", line: stroke(line), mode: x.length > 30 ? "lines" : "lines+markers" };
    return line.half ? [edge(-1, "none"), edge(1, "tonexty"), mean] : [mean];
  });
  // unlike a range, these limits also hold after the reset button
  const autorangeoptions = whole ? {} : { clipmax: Math.max(limits[1], (target ?? -Infinity) + (limits[1] - limits[0]) / 12), ...(!logY || limits[0] > 0) && { clipmin: limits[0] } };
  const notes = [unit, logX && "log scale"].filter(Boolean).join(", ");
  return plot(box, traces, {
    height: 400, uirevision: view, hoverdistance: 60,
    xaxis: axis(over.words + (notes && ` (${notes})`) + (network && `<br>at ${network}`), { hoverformat: ",.4~r", ...logX ? LOG : { type: "linear", rangemode: "tozero" } }),
    yaxis: axis(literal(loss) + (logY ? ", log scale" : ""), { autorangeoptions, ...logY ? LOG : { type: "linear" } }),
    // a pale band, because every dash pattern may belong to a method
    shapes: target === null ? [] : [rule("x", target, { color: "rgba(0, 0, 0, 0.14)", width: 5 }, `target ${+target.toPrecision(4)}`, { textposition: "start" })],
  }, origin);
}

function plotTimeline(box, { workers, rows, names, kinds, spans, length }) {
  const palettes = { compute: ["#0072B2", "#56B4E9", "#009E73", "#7a8fd0", "#444444"], send: ["#D55E00", "#E69F00", "#CC79A7", "#b0904f"] };
  const [size, unit] = chooseUnit(SECONDS, length / 1e6), traces = new Map(), busy = new Map();
  for (const [worker, row, name, kind, begin, duration] of spans) {
    const side = rows[row] === "compute" ? "compute" : "send", key = `${side}: ${kinds[kind]}`;
    const trace = traces.get(key) ?? {
      name: literal(key), type: "bar", orientation: "h", width: 0.9, hoverinfo: "text", marker: { color: palettes[side].shift() ?? "#999999" }, x: [], y: [], base: [], hovertext: [],
    };
    traces.set(key, trace);
    trace.x.push(duration / 1e6 / size);
    trace.base.push(begin / 1e6 / size);
    trace.y.push(workers.indexOf(worker) * (rows.length + 1) + row);
    trace.hovertext.push(literal(`${names[name]} (${rows[row]}): ${format(SECONDS, duration / 1e6)} from ${format(SECONDS, begin / 1e6)}`));
    if (side === "compute") busy.set(worker, (busy.get(worker) ?? 0) + duration);
  }
  return plot(box, [...traces.values()], {
    height: 120 + workers.length * Math.max(36, 11 * (rows.length + 1)), barmode: "overlay", xaxis: axis(`Simulated time (${unit})`),
    yaxis: axis("", {
      autorange: "reversed", fixedrange: true, tickvals: workers.map((_, at) => at * (rows.length + 1)),
      ticktext: workers.map(worker => `${literal(`worker ${worker}`)} <br>${short(100 * (busy.get(worker) ?? 0) / length)}% busy `),
    }),
  });
}

function plotLinks(box, { levels, links }) {
  const nodes = levels.flat(), circle = levels.length === 1, loads = new Map();
  const places = levels.flatMap((level, up) => level.map((_, at) =>
    circle ? [Math.sin, Math.cos].map(project => project(2 * Math.PI * at / level.length)) : [up, -(at + 0.5) / level.length]));
  const coordinates = points => ({ x: points.map(point => point[0]), y: points.map(point => point[1]) });
  const between = (one, other, share) => places[one].map((value, at) => value + share * (places[other][at] - value));
  // one trace per shade; a directed link takes the half next to its sender, unless there is no way back
  const directions = new Set(links.map(([one, other]) => `${one} ${other}`));
  for (const [one, other, , load] of links) {
    const level = Math.min(10, Math.ceil(load / 10));
    if (!loads.has(level)) loads.set(level, []);
    loads.get(level).push(places[one], between(one, other, directions.has(`${other} ${one}`) ? 0.5 : 1), [null, null]);
  }
  return plot(box, [
    ...[...loads].map(([level, points]) => ({
      ...coordinates(points), mode: "lines", hoverinfo: "skip", line: { width: 1.5 + level / 2.5, color: level ? `rgba(213, 94, 0, ${0.2 + 0.08 * level})` : "#ddd" },
    })),
    {
      ...coordinates(links.map(([one, other]) => between(one, other, 0.3))), mode: "markers", marker: { opacity: 0, color: "#D55E00" }, hoverinfo: "text",
      text: links.map(([one, other, both, load]) => literal(`${nodes[one]} ${both ? "↔" : "→"} ${nodes[other]}: ${short(load)}% of its capacity`)),
    },
    { ...coordinates(places), mode: "markers+text", text: nodes.map(literal), textposition: "top center", cliponaxis: false, hoverinfo: "skip", marker: { size: 10, color: "#0072B2" } },
  ], { height: circle ? 480 : 100 + 32 * Math.max(...levels.map(level => level.length)), hoverdistance: 80, xaxis: { visible: false }, yaxis: { visible: false, scaleanchor: circle && "x" } });
}
