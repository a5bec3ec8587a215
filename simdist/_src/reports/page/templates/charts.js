// The report's charts, as Plotly traces and layouts.

// Plotly reads tags in text, and does not wrap it
const literal = text => (text.match(/\S.{0,35}(?=\s|$)|\S{36}/gu) ?? [])
  .map(line => line.replace(/[&<>]/g, character => `&#${character.charCodeAt(0)};`)).join("<br>");
const stroke = ({ color, dashes }) => ({ color, width: 2, dash: dashes.map(length => `${length}px`).join(",") || "solid" });
const mark = ({ color, symbol, fill }) => ({ symbol, size: 6, color: fill, line: { color, width: 1.2 } });
const axis = (text, more) => ({ title: { text, standoff: 8 }, automargin: true, zeroline: false, showline: true, linecolor: "#777", gridcolor: "#e4e4e4", ...more });
// Plotly would label all nine digits of a short log axis, and 20 as "2"
const LOG = { type: "log", minorloglabels: "complete", exponentformat: "none", separatethousands: true, nticks: 4 };
const limit = (low, high, isLog) => ({ autorangeoptions: { minallowed: isLog ? Math.log10(low) : low, maxallowed: isLog ? Math.log10(high) : high } });
const note = (text, more) => ({ text, showarrow: false, font: { size: 11 }, ...more });

function plot(box, traces, { height = 360, top = 0, ...layout }, origin = "") {
  const names = traces.filter(trace => trace.name && trace.showlegend !== false).map(trace => trace.name.split("<br>"));
  const columns = Math.max(1, Math.floor((box.clientWidth - 70) / (50 + 6.5 * Math.max(0, ...names.flat().map(line => line.length)))));
  height += 20 * Math.ceil(names.flat().length / columns);
  box.style.height = `${height}px`;
  return Plotly.react(box, traces, {
    margin: { l: 10, r: 28, t: top + (origin ? 46 : 26), b: 10 }, font: { family: "system-ui, sans-serif", color: "#222" },
    title: { text: literal(origin).replaceAll("<br>", " "), font: { size: 11 }, x: 1, xref: "paper", y: 1, yref: "paper", yanchor: "bottom", pad: { b: top + 5 } },
    showlegend: names.length > 0, legend: { orientation: "h", yref: "container", y: 0, yanchor: "bottom", traceorder: "normal", maxheight: 0.7, uirevision: 1 },
    // on a touch screen, dragging scrolls the page until the zoom button is pressed
    dragmode: matchMedia("(pointer: coarse)").matches ? false : "zoom", hoverlabel: { namelength: -1 }, ...layout,
  }, {
    responsive: true, displaylogo: false, displayModeBar: true, showTips: false,
    // the default buttons include one that uploads the chart
    modeBarButtons: [["zoom2d", "pan2d", "zoomIn2d", "zoomOut2d", "resetScale2d"]],
  });
}

function describeBandwidthAxis(rates) {
  const margin = (rates.at(-1) / rates[0]) ** 0.03;
  return axis("Bandwidth per link (bit/s, log scale)", { ...LOG, tickformat: "~s", hoverformat: ".3~s", ...limit(rates[0] / margin, rates.at(-1) * margin, true) });
}

const markBandwidth = (rates, selected) => selected >= rates[0] && selected <= rates.at(-1)
  ? [{ type: "line", name: "selected", layer: "below", x0: selected, x1: selected, yref: "paper", y0: 0, y1: 1, line: { color: "rgba(0, 114, 178, 0.2)", width: 5 } }] : [];

// the shapes and labels of the ranges; `locate` gives a bandwidth's position in pixels
function shadeRanges(ranges, locate) {
  const STRIP = 30, CHARACTER = 6.4, shapes = [], annotations = [];
  let occupied = -Infinity;
  for (const range of ranges) {
    const { low, high, choices, start } = range, color = getRangeColor(range), isTie = choices.length > 1;
    const area = { type: "rect", layer: "below", x0: low, x1: high, yref: "paper", y0: 0, y1: 1, line: { width: 0 } };
    const strip = { ...area, ysizemode: "pixel", yanchor: 1, y1: STRIP }, tie = { ...strip, fillcolor: "white", line: { color: "#999", width: 1, dash: "dot" } };
    shapes.push({ ...area, name: "range", fillcolor: `${color}17` }, isTie ? tie : { ...strip, fillcolor: `${color}40` });
    if (start?.low && start.high) shapes.push({ ...tie, name: "interval", x0: start.low, x1: start.high });
    const labels = [...new Set(choices.map(({ name, method }) => isTie && method ? "one site" : name))];
    const names = isTie ? [`tie: ${listNames(labels, "disjunction")}`, "tie"] : [...labels, ...choices[0].method ? ["one site"] : []];
    const fits = Math.max(2, Math.floor((locate(high) - locate(low)) / CHARACTER));
    const wrapped = names.map(name => name.match(new RegExp(`\\S.{0,${Math.min(fits, 36) - 1}}(?=\\s|$)|\\S+`, "gu")));
    const lines = wrapped.find(each => each.length < 3 && each.every(line => line.length <= fits));
    const above = { yref: "paper", y: 1, xanchor: "center", yanchor: "middle" };
    if (lines) annotations.push(note(lines.map(literal).join("<br>"), { ...above, x: Math.log10(low * high) / 2, yshift: STRIP / 2 }));
    if (range === ranges.at(-1)) continue;
    shapes.push({ ...area, type: "line", x0: high, line: { color: "#777", width: 1 } });
    const text = describeEnd(range), half = text.length * CHARACTER / 2, shift = Math.min(0, locate(ranges.at(-1).high) + 20 - locate(high) - half);
    if (locate(high) + shift - half < occupied) continue;  // the conclusion lists every limit
    occupied = locate(high) + shift + half;
    annotations.push(note(text, { ...above, x: Math.log10(high), xshift: shift, yshift: STRIP + 8 }));
  }
  return { shapes, annotations, top: ranges.length ? STRIP + 14 : 0 };
}

// plots a race's times or, given the `baseline`'s choice, the speedups over it, across the bandwidths `shown`, and rings the `crossovers`
function plotTimes(box, race, { goal, isPlanned, crossovers, selected, shown: rates, baseline }, origin) {
  const drawn = race.choices.filter(({ isMissed, miss }) => !isMissed || miss);
  const [size, unit] = chooseUnit(SECONDS, 10 * Math.min(...drawn.flatMap(choice => rates.map(rate => choice.drawn(rate))).filter(isFinite)));
  const span = Math.log10(rates.at(-1) / rates[0]), dense = spaceByLog([rates[0], rates.at(-1)], 80);
  const evaluate = (choice, x) => x.map(rate => baseline ? baseline.drawn(rate) / choice.drawn(rate) : choice.drawn(rate) / size);
  // returns the simulated points, the line through them and a legend entry; by its uid, a method stays hidden when the target changes
  const draw = (name, uid, choice, { line, marker, opacity, error_y }) => {
    const y = evaluate(choice, rates), shared = { name: literal(name), legendgroup: uid, opacity };
    const text = y.map(value => baseline ? `${short(value)}×` : format(SECONDS, value * size));
    return [
      { ...shared, uid, x: rates, y, text, mode: "markers", marker, error_y, hoverinfo: "text+name", showlegend: false },
      { ...shared, uid: `${uid}line`, x: dense, y: evaluate(choice, dense), mode: "lines", line, hoverinfo: "skip", showlegend: false },
      { ...shared, uid: `${uid}key`, x: [rates[0]], y: [null], mode: "lines+markers", line, marker },
    ];
  };
  const uid = name => `method${Object.keys(data.styles).indexOf(name)}`;
  const traces = drawn.filter(({ method }) => !method).flatMap(choice => {
    const { name, miss } = choice, y = evaluate(choice, rates), style = data.styles[name];
    const factor = baseline ? choice !== baseline && Math.exp(race.margin(name, baseline.name)) : choice.factor;
    const error_y = !factor ? { visible: false } : {
      width: 0, thickness: 1.2, color: style.color, array: y.map(value => value * (factor - 1)), arrayminus: y.map(value => value * (1 - 1 / factor)),
    };
    return draw(miss ? `${name}: ${miss}` : name, uid(name), choice, { line: stroke(style), marker: mark(style), opacity: miss ? 0.45 : 1, error_y });
  });
  const values = traces.flatMap(trace => trace.y).filter(Boolean), rings = [];
  for (const { rate, low, high, below, above, text } of crossovers) {
    const choice = drawn.find(({ name }) => name === below), color = getColor(choice);
    const error_x = { color, thickness: 1.2, array: [(high ?? race.rates.at(-1)) - rate], arrayminus: [rate - (low ?? race.rates[0])] };
    traces.push({ uid: `ring${rings.length}`, x: [rate], y: evaluate(choice, [rate]), mode: "markers", marker: { symbol: "circle-open", size: 13, color, line: { width: 2 } }, error_x, hoverinfo: "skip", showlegend: false });
    if (above !== rings.at(-1)?.above) rings.push({ text: `Faster than ${above} below`, color: "#222" });
    rings.push({ text: `${below}: ${text}`, color, above });
  }
  traces.push(...race.choices.filter(choice => !drawn.includes(choice)).map(({ name }) => ({ name: literal(`${name}: not reached`), uid: uid(name), x: [rates[0]], y: [null], mode: "none" })));
  // Of the choices on one site, the first is the fastest.
  for (const choice of drawn.filter(({ method }) => method).slice(0, 1)) {
    traces.push(...draw(choice.name, "alone", choice, { line: { color: "#999", width: 4 }, marker: { color: "#999", size: 1 }, opacity: 0.7 }));
    values.push(traces.at(-2).y.at(-1));  // its speedup on slow links would flatten the other lines
  }
  const ratio = Math.max(...values) / Math.min(...values), isLog = !baseline || ratio > 10;
  const scale = isLog ? { ...LOG, nticks: 6, ...ratio > 6 && ratio < 300 && { dtick: "D2" } } : { type: "linear" };
  const title = baseline ? literal(`Speedup over ${baseline.name}${isLog ? " (log scale)" : ""}`) : `${isPlanned ? "Planned" : "Simulated"} time (${unit}, log scale)`;
  const limits = baseline && { ticksuffix: "×", ...limit(0.93 * Math.min(...values), 1.07 * Math.max(...values), isLog) };
  const shading = shadeRanges(findRanges(race).ranges, rate => 0.94 * (box.clientWidth - 100) * Math.log10(rate / rates[0]) / span);
  shading.shapes.push(...markBandwidth(rates, selected));
  let row = 0;
  for (const { text, color } of rings) {
    // on a narrow chart, the bandwidth takes a line of its own
    const lines = (6.4 * text.length > box.clientWidth - 110 ? text.split(/(?<=:) /) : [text]).map(line => literal(line).replaceAll("<br>", " "));
    const place = { xref: "paper", yref: "paper", x: 1, y: 1, xanchor: "right", yanchor: "top", yshift: -2 - 16 * row, align: "right" };
    shading.annotations.push(note(lines.join("<br>"), { name: "crossover", ...place, bgcolor: "white", font: { size: 11, color } }));
    row += lines.length;
  }
  return plot(box, traces, {
    ...shading, height: box.clientWidth < 450 ? 330 : 350, hovermode: "x unified", uirevision: baseline ? "speedup" : "time",
    xaxis: describeBandwidthAxis(rates), yaxis: axis(`${title}<br>to ${literal(goal)}`, { ...scale, ...limits }),
  }, origin);
}

// returns the lowest loss of a curve within `limit`, given the seconds of its points, as in find_best_losses
function findLossWithin({ loss, best, isFinished, hasBudgets }, seconds, limit) {
  const ended = seconds.filter(time => time <= limit).length, last = ended - 1;
  if (!ended || seconds.some(isNaN)) return { loss: null };
  const between = loss[last] + (loss[ended] - loss[last]) * (limit - seconds[last]) / (seconds[ended] - seconds[last]);
  return { loss: between < best[last] && loss[ended] !== null ? between : best[last], isFinal: isFinished && (hasBudgets || ended === seconds.length) };
}

// plots the loss within `seconds` against bandwidth; `readSeconds` gives the times of a line's points at a bandwidth
function plotLosses(box, { lines, loss }, { rates, readSeconds, seconds, alone, selected, leaders }, origin) {
  const PALE = 0.45, dense = [...new Set([...spaceByLog([rates[0], rates.at(-1)], 80), ...rates])].sort((one, other) => one - other);
  const traces = lines.flatMap((line, index) => {
    const points = dense.map(rate => findLossWithin(line, readSeconds(line, rate), seconds));
    const marker = { ...mark(line), size: dense.map(rate => rates.includes(rate) ? 6 : 0) };
    const leads = leaders.includes(line.name), look = { ...stroke(line), width: leads ? 4 : 2 };
    const shared = { x: dense, name: literal(line.name), legendgroup: `method${index}`, mode: "lines+markers", line: look, marker, showlegend: false };
    const text = points.map(point => point.loss?.toPrecision(4) + (point.isFinal ? "" : ", mid-schedule"));
    return [
      { ...shared, y: points.map(point => point.loss), text, hoverinfo: "text+name", opacity: leads ? 0.85 : PALE },
      { ...shared, y: points.map(point => point.isFinal ? point.loss : null), hoverinfo: "skip" },
      { ...shared, x: [rates[0]], y: [null], marker: mark(line), showlegend: true },
    ];
  });
  if (alone) traces.push({ name: literal(alone.name), x: dense, y: dense.map(() => alone.loss), mode: "lines", line: { color: "#999", width: 4 }, opacity: alone.isFinal ? 0.7 : 0.7 * PALE, hoverinfo: "y+name" });
  return plot(box, traces, {
    height: 330, hovermode: "x unified", uirevision: seconds, shapes: markBandwidth(rates, selected),
    xaxis: describeBandwidthAxis(rates), yaxis: axis(`${literal(loss)}<br>within ${format(SECONDS, seconds)}`, { hoverformat: ".4r" }),
  }, origin);
}

function plotCurves(box, { lines, loss, limits }, { over, network, logX, logY, whole, target, view }, origin) {
  const [size, unit] = over.units ? chooseUnit(over.units, Math.max(...lines.flatMap(over.of).filter(isFinite))) : [1, ""];
  const traces = lines.flatMap((line, index) => {
    const x = over.of(line).map(value => value / size), shared = { x, mode: "lines", legendgroup: `method${index}` };
    const edge = (sign, fill) => ({
      ...shared, y: line.loss.map((value, at) => value === null ? null : value + sign * line.half[at]),
      fill, fillcolor: `${line.color}22`, line: { width: 0 }, showlegend: false, hoverinfo: "skip",
    });
    const text = line.loss.map((value, at) => value?.toPrecision(4) + (line.half?.[at] ? ` ± ${line.half[at].toPrecision(2)}` : ""));
    const mean = { ...shared, name: literal(line.name), y: line.loss, text, hoverinfo: "x+text+name", line: stroke(line), mode: "lines+markers", marker: { ...mark(line), maxdisplayed: x.length > 30 ? 10 : 0 } };
    return line.half ? [edge(-1, "none"), edge(1, "tonexty"), mean] : [mean];
  });
  // unlike a range, these limits also hold after the reset button
  const autorangeoptions = whole ? {} : { clipmax: Math.max(limits[1], (target ?? -Infinity) + (limits[1] - limits[0]) / 12), ...(!logY || limits[0] > 0) && { clipmin: limits[0] } };
  const notes = [unit, logX && "log scale"].filter(Boolean).join(", ");
  return plot(box, traces, {
    height: 330, uirevision: view, hoverdistance: 60,
    xaxis: axis(over.words + (notes && ` (${notes})`) + (network && `<br>at ${network}`), { hoverformat: ",.4~r", ...logX ? LOG : { type: "linear", rangemode: "tozero" } }),
    yaxis: axis(literal(loss) + (logY ? ", log scale" : ""), { autorangeoptions, ...logY ? LOG : { type: "linear" } }),
    // a pale band, because every dash pattern may belong to a method
    shapes: target === null ? [] : [{ type: "line", layer: "below", line: { color: "rgba(0, 0, 0, 0.14)", width: 5 }, xref: "paper", x0: 0, x1: 1, y0: target, y1: target }],
    annotations: target === null ? [] : [note(`target ${+target.toPrecision(4)}`, { xref: "paper", x: 0, xshift: 2, y: logY ? Math.log10(target) : target, yshift: 12, bgcolor: "white" })],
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
