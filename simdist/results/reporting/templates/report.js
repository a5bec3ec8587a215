"use strict";
const data = JSON.parse(document.getElementById("data").textContent);
document.documentElement.classList.add("live");

// --- elements and numbers --------------------------------------------------------------------------------------------

const SVG_TAGS = new Set(["svg", "g", "path", "line", "rect", "circle", "text", "title", "clipPath"]);
const SVG_NS = Object.assign(document.createElement("div"), { innerHTML: "<svg></svg>" }).firstChild.namespaceURI;

function make(name, look = {}, ...inside) {
  const made = SVG_TAGS.has(name) ? document.createElementNS(SVG_NS, name) : document.createElement(name);
  Object.entries(look).forEach(([key, value]) => key.startsWith("on") ? made[key] = value : made.setAttribute(key, value));
  made.append(...inside);
  return made;
}
const short = value => value >= 1000 ? Math.round(value).toLocaleString("en") : String(+value.toPrecision(3));
// returns a formatter that picks the unit by `largest`, so that related values share one unit
const unitFormatter = (...units) => (value, largest = value) => {
  const [size, unit] = units.find(one => largest >= one[0]) ?? units.at(-1);
  return `${short(value / size)} ${unit}`;
};
const bytes = unitFormatter([1e12, "TB"], [1e9, "GB"], [1e6, "MB"], [1e3, "kB"], [1, "B"]);
const seconds = unitFormatter([1, "s"], [1e-3, "ms"], [1e-6, "µs"]);
const choice = (words, values, change) =>
  make("label", {}, `${words} `, make("select", { onchange: change }, ...values.map((text, at) => make("option", { value: at }, text))));
const tick = (words, change) => make("label", {}, make("input", { type: "checkbox", onchange: change }), ` ${words}`);

// --- loss over steps, bytes or simulated time ------------------------------------------------------------------------

function curves(box, { lines, networks, loss, limits, target }) {
  if (!lines.some(line => line.loss.length)) return box.remove();
  const timed = lines.every(line => line.seconds.every(values => values.at(-1) > 0));
  const axes = [
    ...timed ? [{ words: "simulated time", text: seconds, of: line => line.seconds[+slider.value] }] : [],
    ...lines[0].slowLinkBytes ? [{ words: "slow-link bytes", text: bytes, of: line => line.slowLinkBytes }] : [],
    ...lines.every(line => line.bytes.at(-1) > 0) ? [{ words: "total bytes", text: bytes, of: line => line.bytes }] : [],
    { words: "steps", text: short, of: line => line.steps },
  ];
  const slider = make("input", { type: "range", min: 0, max: networks.length - 1, value: 0, oninput: draw, "aria-label": "bandwidth" });
  const rate = make("output"), bandwidth = make("label", {}, "at ", slider, " ", rate);
  const over = choice("Loss against", axes.map(axis => axis.words), draw);
  const [logX, logY, all] = [tick("log x-axis", draw), tick("log y-axis", draw), tick("from the first step", draw)];
  const checked = label => label.firstChild.checked;
  const ends = lines.map(line => line.seconds[0].at(-1));
  logX.firstChild.checked = timed && Math.max(...ends) > 4 * Math.min(...ends);
  const hidden = new Set(), where = make("output", { class: "where" });
  const legend = make("div", { class: "legend" }, ...lines.map(line => {
    const sample = make("svg", { width: 34, height: 12, class: "drawn" }, stroke(line, "M0 6H34"));
    return make("button", { type: "button", "aria-pressed": true, onclick() {
      hidden.delete(line) || hidden.add(line);
      this.ariaPressed = !hidden.has(line);
      draw();
    } }, sample, ` ${line.name} `, make("output"));
  }));
  const chart = make("div");
  box.append(make("div", { class: "controls" }, over, bandwidth, logX, logY, all), legend, where, chart);
  new ResizeObserver(() => chart.clientWidth !== +chart.firstChild?.getAttribute("width") && requestAnimationFrame(draw)).observe(chart);
  draw();

  function stroke(line, path) {
    return make("path", { class: "curve", d: path, fill: "none", stroke: line.color, "stroke-width": 2, "stroke-dasharray": line.dashes.join(" ") });
  }

  function draw() {
    const axis = axes[over.lastChild.value], shown = lines.filter(line => !hidden.has(line));
    bandwidth.hidden = axis.text !== seconds;
    slider.hidden = networks.length < 2;
    rate.textContent = networks[+slider.value];
    const points = line => axis.of(line).map((x, at) => [x, line.loss[at], line.half?.[at] ?? 0])
      .filter(([x, y]) => x !== null && y !== null && (x > 0 || !checked(logX)) && (y > 0 || !checked(logY)));
    const drawn = new Map(shown.map(line => [line, points(line)]).filter(([, found]) => found.length));
    const found = [...drawn.values()].flat();
    let [bottom, top] = limits;
    if (checked(all) && found.length) top = Math.max(...found.map(point => point[1]));
    if (checked(logY) && bottom <= 0) bottom = Math.min(top / 2, ...found.map(point => point[1]));
    const visible = found.filter(point => point[1] <= top).map(point => point[0]);
    const right = Math.max(...visible, 1e-12), left = checked(logX) ? Math.min(...visible, right / 1.1) : 0;

    const width = Math.max(260, chart.clientWidth), height = Math.min(420, 180 + width / 4), frame = [checked(logY) ? 70 : 56, width - 14, height - 40, 8];
    const x = scale(left, right, frame[0], frame[1], checked(logX)), y = scale(bottom, top, frame[2], frame[3], checked(logY));
    const svg = make("svg", { width, height, class: "drawn", role: "img", "aria-label": `${loss} over ${axis.words}` },
      make("clipPath", { id: "frame" }, make("rect", { x: frame[0], y: frame[3], width: frame[1] - frame[0], height: frame[2] - frame[3] })));
    for (const value of x.ticks(width / 90)) {
      svg.append(make("path", { d: `M${x(value)} ${frame[3]}V${frame[2]}`, stroke: "#ddd" }),
        make("text", { x: x(value), y: frame[2] + 16, "text-anchor": value > x.back(frame[1] - 20) ? "end" : "middle" }, axis.text(value, checked(logX) ? value : right)));
    }
    for (const value of y.ticks(height / 50)) {
      svg.append(make("path", { d: `M${frame[0]} ${y(value)}H${frame[1]}`, stroke: "#ddd" }),
        make("text", { x: frame[0] - 6, y: y(value) + 4, "text-anchor": "end" }, String(+value.toPrecision(4))));
    }
    svg.append(make("text", { x: (frame[0] + frame[1]) / 2, y: height - 6, "text-anchor": "middle" }, axis.words + (checked(logX) ? " (log scale)" : "")),
      make("text", { transform: `translate(12 ${(frame[2] + frame[3]) / 2}) rotate(-90)`, "text-anchor": "middle" }, loss),
      make("text", { transform: `translate(26 ${(frame[2] + frame[3]) / 2}) rotate(-90)`, "text-anchor": "middle" }, checked(logY) ? "(log scale)" : ""));
    const inside = make("g", { "clip-path": "url(#frame)" });
    if (target !== null && target >= bottom && target <= top) {
      // a pale, labeled band, because every dash pattern may belong to a method
      inside.append(make("g", { class: "target" }, make("path", { d: `M${frame[0]} ${y(target)}H${frame[1]}`, stroke: "#000", opacity: 0.14, "stroke-width": 5 }),
        make("text", { x: frame[0] + 6, y: y(target) + (y(target) < frame[3] + 22 ? 16 : -7), fill: "#555" }, `target ${+target.toPrecision(4)}`)));
    }
    for (const [line, places] of drawn) {
      const path = (of, list = places) => list.map(point => `${x(point[0]).toFixed(1)} ${y(Math.max(of(point), checked(logY) ? bottom / 10 : -1e9)).toFixed(1)}`).join("L");
      if (line.half) {
        inside.append(make("path", { d: `M${path(point => point[1] + point[2])}L${path(point => point[1] - point[2], [...places].reverse())}Z`, fill: line.color, opacity: 0.13 }));
      }
      inside.append(stroke(line, `M${path(point => point[1])}`));
    }
    const cursor = make("g");
    svg.append(inside, cursor);
    svg.onpointermove = event => {
      const at = Math.min(frame[1], Math.max(frame[0], event.clientX - svg.getBoundingClientRect().left)), value = x.back(at);
      cursor.replaceChildren(make("path", { d: `M${at} ${frame[3]}V${frame[2]}`, stroke: "#555" }));
      where.textContent = `at ${axis.text(value)}${axis.text === short ? " steps" : ""}`;
      lines.forEach((line, number) => {
        const [here, half] = interpolate(drawn.get(line) ?? [], value);
        legend.children[number].lastChild.textContent = here === null ? "–" : here.toPrecision(4) + (half ? ` ± ${half.toPrecision(2)}` : "");
        if (here !== null && here <= top) cursor.append(make("circle", { cx: at, cy: y(here), r: 4, fill: line.color }));
      });
    };
    svg.onpointerleave = () => {
      cursor.replaceChildren();
      [where, ...legend.querySelectorAll("output")].forEach(each => { each.textContent = ""; });
    };
    chart.replaceChildren(svg);
  }
}

// interpolates [loss, interval half-width] at x; the loss is null outside the curve's range
function interpolate(points, x) {
  const next = points.findIndex(point => point[0] >= x);
  if (next < 0 || (next === 0 && points[0][0] > x)) return [null, 0];
  const [one, other] = [points[Math.max(0, next - 1)], points[next]];
  const share = other[0] > one[0] ? (x - one[0]) / (other[0] - one[0]) : 0;
  return [1, 2].map(at => one[at] + share * (other[at] - one[at]));
}

function scale(low, high, from, to, log) {
  const [there, back] = log ? [Math.log, Math.exp] : [value => value, value => value];
  const [first, last] = [there(low), there(high) > there(low) ? there(high) : there(low) + 1];
  const place = value => from + (to - from) * (there(value) - first) / (last - first);
  place.back = at => back(first + (last - first) * (at - from) / (to - from));
  place.ticks = most => {
    if (log && high / low > 8) {
      const powers = Array.from({ length: 40 }, (_, at) => 10 ** (at - 20 + Math.round(Math.log10(high))));
      for (const digits of [[1, 2, 5], [1, 3], [1]]) {
        const found = powers.flatMap(power => digits.map(digit => digit * power)).filter(value => value >= low && value <= high);
        if (found.length <= most || digits.length === 1) return found.filter((_, at) => at % Math.ceil(found.length / most) === 0);
      }
    }
    const rough = (high - low) / most, power = 10 ** Math.floor(Math.log10(rough));
    const step = [1, 2, 5, 10].map(digit => digit * power).find(value => value >= rough * 0.999);
    const begin = Math.ceil(low / step - 1e-9);
    return Array.from({ length: Math.floor(high / step + 1e-9) - begin + 1 }, (_, at) => (begin + at) * step);
  };
  return place;
}

// --- step breakdown --------------------------------------------------------------------------------------------------

const COMPUTE_COLORS = ["#0072B2", "#56B4E9", "#009E73", "#7a8fd0", "#444444"];
const COMMUNICATION_COLORS = ["#D55E00", "#E69F00", "#CC79A7", "#b0904f", "#999999"];
const key = (color, words) => make("span", { class: "key" }, make("svg", { width: 12, height: 12, class: "drawn" }, make("rect", { width: 12, height: 12, fill: color })), ` ${words}`);

function timeline(box, { step, workers, of, rows, names, kinds, spans, length }) {
  const computing = span => rows[span[1]] === "compute";
  const colors = new Map();
  for (const [own, palette] of [[true, COMPUTE_COLORS], [false, COMMUNICATION_COLORS]]) {
    const found = [...new Set(spans.filter(span => computing(span) === own).map(span => span[3]))];
    found.forEach((kind, at) => colors.set(`${own}${kind}`, palette[Math.min(at, palette.length - 1)]));
  }
  const color = span => colors.get(`${computing(span)}${span[3]}`);
  const chart = make("div", { class: "wide" });
  const zoom = choice("Zoom", ["1 ×", "4 ×", "16 ×", "64 ×"], draw);
  box.append(make("p", {}, `${step === null ? "Start of the run" : `Step ${step}`}, ${seconds(length / 1e6)}${of > workers.length ? `, ${workers.length} of ${of} workers` : ""}. `,
    "The top row of each worker shows computation, the rows below it communication. Hover over a bar for details."), make("div", { class: "controls" }, zoom),
    make("p", {}, ...[...colors].map(([name, fill]) => key(fill, `${name.startsWith("true") ? "compute" : "send"}: ${kinds[+name.replace(/\D/g, "")]}`)), key("#f6d5d5", "idle")), chart);
  draw();

  function draw() {
    const width = Math.max(300, box.clientWidth) * 4 ** zoom.lastChild.value, per = width / length;
    const svg = make("svg", { width, class: "drawn" });
    let top = 0;
    for (const worker of workers) {
      const own = spans.filter(span => span[0] === worker);
      const busy = own.filter(computing).reduce((sum, span) => sum + span[5], 0);
      svg.append(make("text", { x: 0, y: top + 12 }, `worker ${worker}: computes ${short(100 * busy / length)}% of the time`));
      top += 17;
      for (const row of [...new Set(own.map(span => span[1]))].sort((one, other) => one - other)) {
        const high = rows[row] === "compute" ? 13 : 8;
        svg.append(make("rect", { y: top, width, height: high, fill: rows[row] === "compute" ? "#f6d5d5" : "#f2f2f2" }));
        for (const span of own.filter(each => each[1] === row)) {
          svg.append(make("rect", { x: (span[4] * per).toFixed(2), y: top, width: Math.max(0.4, span[5] * per).toFixed(2), height: high, fill: color(span) },
            make("title", {}, `${names[span[2]]} (${rows[row]}): ${seconds(span[5] / 1e6)} from ${seconds(span[4] / 1e6)}`)));
        }
        top += high + 2;
      }
      top += 7;
    }
    svg.setAttribute("height", top);
    chart.replaceChildren(svg);
  }
}

function network(box, { levels, links }) {
  const circle = levels.length === 1, nodes = levels.flat(), widest = Math.max(...levels.map(level => level.length));
  const wide = Math.min(560, box.clientWidth);
  const [width, height] = circle ? [wide, wide] : [Math.max(wide, 58 * widest), 90 + 130 * (levels.length - 1)];
  const places = circle
    ? nodes.map((_, at) => [0, 1].map(axis => wide / 2 + (wide / 2 - 45) * Math.sin(2 * Math.PI * at / nodes.length + axis * Math.PI / 2)))
    : levels.flatMap((level, up) => level.map((_, at) => [width * (at + 0.5) / level.length, height - 45 - 130 * up]));
  const svg = make("svg", { width, height, class: "drawn" });
  for (const [one, other, both, load] of [...links].sort((a, b) => a[3] - b[3])) {
    const [[x, y], [right, down]] = [places[one], places[other]], long = Math.hypot(right - x, down - y) || 1;
    const [aside, below] = both ? [0, 0] : [3.5 * (down - y) / long, -3.5 * (right - x) / long];
    const look = { stroke: load > 0 ? `color-mix(in srgb, #D55E00 ${Math.round(25 + 0.75 * Math.min(100, load))}%, #e8e8e8)` : "#ddd", "stroke-width": 1.5 + load / 25 };
    svg.append(make("path", { d: `M${x + aside} ${y + below}L${right + aside} ${down + below}`, ...look },
      make("title", {}, `${nodes[one]} ${both ? "↔" : "→"} ${nodes[other]}: ${short(load)}% of its capacity`)));
  }
  nodes.forEach((name, at) => {
    const [x, y] = places[at], words = name.length > 11 ? `${name.slice(0, 9)}…` : name;
    svg.append(make("circle", { cx: x, cy: y, r: 6, fill: "#0072B2" }, make("title", {}, name)),
      make("text", { x, y: y + (at >= levels[0].length ? -12 : 21), "text-anchor": "middle" }, words));
  });
  const busiest = links.reduce((most, link) => link[3] > most[3] ? link : most);
  box.append(make("p", {}, `Load over the first steps, as a share of capacity. The busiest link, ${nodes[busiest[0]]} to ${nodes[busiest[1]]}, is at ${short(busiest[3])}%.`),
    make("div", { class: "wide" }, svg));
}

function ledger(box, rows) {
  const boxes = ["purpose", "axis", "tensor", "codec"].map(words => tick(words, draw));
  boxes.slice(0, 2).forEach(label => { label.firstChild.checked = true; });
  const body = make("tbody");
  box.append(make("div", { class: "controls" }, "Bytes by", ...boxes), make("div", { class: "wide" }, make("table", { class: "bars" }, body)));
  draw();

  function draw() {
    const sums = new Map(), total = rows.reduce((sum, row) => sum + row.at(-1), 0);
    for (const row of rows) {
      const name = row.filter((_, at) => boxes[at]?.firstChild.checked).filter(Boolean).join(", ") || "all";
      sums.set(name, (sums.get(name) ?? 0) + row.at(-1));
    }
    const sorted = [...sums].sort((one, other) => other[1] - one[1]);
    body.replaceChildren(...sorted.slice(0, 40).map(([name, size]) => make("tr", {}, make("td", { class: "text" }, name), make("td", {}, bytes(size)),
      make("td", {}, `${short(100 * size / total)}%`), make("td", { class: "bar" }, make("div", { style: `width: ${100 * size / sorted[0][1]}%` })))));
    if (sorted.length > 40) body.append(make("tr", {}, make("td", { class: "text" }, `and ${sorted.length - 40} smaller entries`)));
  }
}

function stepBreakdown(box) {
  const place = make("div"), pick = choice("Method", data.steps.map(step => step.name), draw);
  box.append(make("div", { class: "controls" }, pick), place);
  box.ontoggle = () => box.open && !place.firstChild && draw();

  function draw() {
    const step = data.steps[pick.lastChild.value];
    place.replaceChildren();
    const part = (title, drawer, found) => {
      if (!found?.length && !found?.links && !found?.spans) return;
      const below = make("div");
      place.append(make("h3", {}, title), below);
      drawer(below, found);
    };
    part(`Timeline at ${step.bandwidth}`, timeline, step.timeline);
    part(`Link load at ${step.bandwidth}`, network, step.network);
    part("Bytes per worker per step", ledger, step.ledger);
    if (step.missing) place.append(make("p", {}, step.missing));
  }
}

if (data.curves) curves(document.getElementById("curves"), data.curves);
stepBreakdown(document.getElementById("inside"));

// --- tables ----------------------------------------------------------------------------------------------------------

addEventListener("beforeprint", () => document.querySelectorAll("details:not(.screen)").forEach(each => { each.open = true; }));
// clicking a heading sorts by that column; clicking again reverses the order
document.querySelectorAll("table:not(.answers) th").forEach(title => title.addEventListener("click", () => {
  const body = title.closest("table").tBodies[0], up = title.ariaSort !== "ascending" ? 1 : -1;
  const value = row => row.cells[title.cellIndex].dataset.value ?? row.cells[title.cellIndex].textContent;
  title.parentNode.querySelectorAll("th").forEach(each => { each.ariaSort = null; });
  title.ariaSort = up > 0 ? "ascending" : "descending";
  body.append(...[...body.rows].sort((a, b) => up * (value(a) - value(b) || String(value(a)).localeCompare(value(b)))));
}));
// long tables get a filter that keeps the rows containing every search word
document.querySelectorAll(".wide:has(tbody tr:nth-child(9))").forEach(wide => wide.before(make("input", {
  type: "search", class: "screen", placeholder: "Filter rows", "aria-label": "Filter rows", oninput() {
    const words = this.value.toLowerCase().split(/\s+/);
    wide.querySelectorAll("tbody tr").forEach(row => { row.hidden = !words.every(word => row.textContent.toLowerCase().includes(word)); });
  },
})));
