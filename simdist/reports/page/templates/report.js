// The report's controls. They select among results that Python computed (explorer_data.py), or that link.js interpolates.

const find = id => document.getElementById(id);
const data = JSON.parse(find("data").textContent), { origin, quantity, stated } = find("data").dataset;
// the model whose `links` and `targets` are shown: `data` for the trained one, or `data.planned`
let size = data;

function make(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  Object.entries(attributes).forEach(([key, value]) => key.startsWith("on") ? made[key] = value : made.setAttribute(key, value));
  made.append(...children);
  return made;
}
const choice = (words, values, change) =>
  make("label", {}, `${words} `, make("select", { onchange: change }, ...values.map((text, at) => make("option", { value: at }, text))));
const tick = (words, change) => make("label", {}, make("input", { type: "checkbox", onchange: change }), ` ${words}`);

// --- downloads -------------------------------------------------------------------------------------------------------

const download = (name, href) => make("a", { download: name, href }).click();

// appends a chart's container and download buttons to `box`, and returns the container
function addChart(box, name) {
  const chart = make("div", { class: "drawn" });
  const button = format => make("button", { async onclick() {
    download(`${name}.${format}`, await Plotly.toImage(chart, { format, width: null, height: null, scale: format === "png" ? 3 : 1 }));
  } }, format.toUpperCase());
  box.append(chart, make("p", { class: "downloads screen" }, "Download ", button("png"), " ", button("svg")));
  return chart;
}

function rasterize(image) {
  const canvas = make("canvas", { width: 3 * image.naturalWidth, height: 3 * image.naturalHeight });
  canvas.getContext("2d").drawImage(image, 0, 0, canvas.width, canvas.height);
  return canvas.toDataURL();
}

addEventListener("click", ({ target }) => {
  const { file, text, url } = target.dataset, image = target.closest("figure")?.querySelector("img");
  if (text) download(file, URL.createObjectURL(new Blob([text])));
  else if (file) download(file, url ?? (file.endsWith(".svg") ? image.src : rasterize(image)));
});

// --- target, bandwidth and assumptions -------------------------------------------------------------------------------

// adds a slider over `texts` if there is a choice, keeps it in the address under `key`, and returns its input
function addSlider(key, words, texts, value, box = find("sliders")) {
  const input = make("input", { type: "range", min: 0, max: texts.length - 1, value, "aria-label": words }), output = make("output");
  (input.oninput = () => { input.ariaValueText = output.textContent = texts[input.value]; })();
  if (texts.length > 1) {
    box.append(make("label", { class: "slider" }, words, input, output));
    keepChoice(key, input, texts);
  }
  return input;
}

// the note above a chart, which stays with it when it is downloaded
const describeSource = (alternative, link) => [origin, size.name, alternative?.name, link && `latency ${formatLatency(link[1])}`].filter(Boolean).join("; ");

// calls `draw` now, and whenever a control changes
function follow(draw) {
  find("sliders").addEventListener("input", draw);
  draw();
}

// adds the choice of assumptions if there is one, and returns a function that gives the selected alternative, if any
function addAssumptions(target) {
  const label = choice("Assumptions", [stated, ...data.alternatives.map(each => each.name)]), select = label.lastChild;
  label.className = "select assumptions";
  // The alternatives are simulated for the report's own target.
  if (target) {
    select.oninput = () => {
      if (+select.value) target.value = data.targets.start;
      target.oninput();
    };
    target.addEventListener("input", () => { select.value = 0; });
  }
  if (data.alternatives.length) {
    find("sliders").append(label);
    keepChoice("assumptions", select, [...select.options].map(option => option.text.replaceAll(" ", "-")));
  }
  follow(() => {
    if (size !== data) select.value = 0;
    const [kind, at] = +select.value ? ["alternative", select.value - 1] : [size === data ? "stop" : "planned", target?.value ?? 0];
    const parts = [...document.querySelectorAll(`template.${kind}`)[at].content.cloneNode(true).children];
    ["conclusion", "results", "caveats"].forEach((id, at) => parts[at].hasChildNodes() || size === data ? find(id).replaceChildren(parts[at]) : null);
  });
  return () => data.alternatives[select.value - 1];
}

const announce = () => find("sliders").dispatchEvent(new Event("input"));

// adds the fields of the reader's link, and returns functions that read it (null if it is invalid) and set it
function addLinkFields({ start, rates, latencies }) {
  const kinds = [["bandwidth", "Your bandwidth", "Mbit/s", parseRate, rates], ["latency", "One-way latency", "ms", parseLatency, latencies]];
  const fields = kinds.map(([key, words, symbol, parse, [low, high]]) => {
    const input = make("input", { type: "text", autocomplete: "off", autocapitalize: "off", spellcheck: false }), unit = parse("1");
    find("sliders").append(make("label", { class: "typed" }, `${words} (${symbol}) `, input));
    addressed.set(key, { get: () => input.value.replaceAll(" ", "") + (/\d\s*$/.test(input.value) ? symbol : ""), set(text) { input.value = text.replace(new RegExp(`(?<=\\d)${symbol}$`), ""); } });
    return {
      write(value) { input.value = +(value / unit).toPrecision(12); },
      read() {
        const value = parse(input.value), isValid = value >= low && value <= high;
        input.ariaInvalid = !isValid;
        return isValid ? value : NaN;
      },
    };
  });
  const set = link => fields.forEach((field, at) => field.write(link[at]));
  set(start);
  return { set, get() {
    const link = fields.map(field => field.read());
    return link.some(isNaN) ? null : link;
  } };
}

// adds the choice between the trained and the planned model; a link that the reader has not changed moves along
function addSizes(planned, typed) {
  const label = choice("Model", ["as trained", `${planned.name}, planned`]), select = label.lastChild;
  label.className = "select";
  select.oninput = () => {
    const isOwn = typed.get()?.every((value, at) => Math.abs(value - size.links.start[at]) <= 1e-9 * value);
    size = +select.value ? planned : data;
    if (isOwn) typed.set(size.links.start);
    document.documentElement.classList.toggle("at-size", size !== data);
    find("cost").textContent = size === data ? "final loss" : "token multiplier";
    find("overview").querySelectorAll(".js-plotly-plot").forEach(chart => chart.offsetWidth && Plotly.Plots.resize(chart));
  };
  find("sliders").prepend(label);
  // The size is restored first, so that a link in the address replaces the size's own.
  const others = [...addressed];
  addressed.clear();
  keepChoice("size", select, ["trained", planned.name]);
  others.forEach(entry => addressed.set(...entry));
}

// adds the comparison of two choices, and returns a function that keeps only those, if two are selected
function addPair(targets, target, getAlternative, typed) {
  const names = Object.keys(targets.styles), options = [...names, ...targets.stops.some(stop => stop.alone) ? ["one site alone"] : []];
  if (options.length < 2 || !(typed || targets.rates.length)) return choices => choices;
  const first = choice("Compare", ["all methods", ...options], announce), second = choice("with", options, announce), text = make("p", { "aria-live": "polite" });
  const box = make("div", { id: "pair", class: "controls" }, first, second, text);
  const getPair = () => [first.lastChild.value - 1, +second.lastChild.value];
  const select = choices => choices.filter(({ name, method }) => getPair()[0] < 0 || getPair().includes(method ? names.length : names.indexOf(name)));
  follow(() => {
    const [one, other] = getPair(), isTyped = typed && !getAlternative(), link = isTyped && typed.get(), parent = find(isTyped ? "map" : "headline");
    if (box.parentNode !== parent) parent.append(box);
    if (one === other) second.lastChild.value = (other + 1) % options.length;
    second.hidden = one < 0;
    text.textContent = one < 0 || link === null ? "" : link ? compareAt(link[1]) : compareSimulated();
  });
  return select;

  function compareAt(latency) {
    const { drawnRates, accuracy } = size.links, [low, high] = drawnRates;
    const rates = spaceByLog(drawnRates, 600).map(rate => Math.min(high, Math.max(low, +rate.toPrecision(2))));
    const findAt = rate => findLeaders(select(rankChoices(target.value, [rate, latency])));
    return `At ${formatLatency(latency)}, ${describePair(rates, findAt, `they are within ${percent(accuracy)}`)}.`;
  }

  function compareSimulated() {
    const { lines, alone } = getAlternative()?.stop ?? targets.stops[target.value];
    const time = rate => lines.filter(line => !line.miss).map(({ name, points }) => ({ name, seconds: interpolate(points, rate) })).concat(alone ?? []);
    const findAt = rate => findLeaders(select(time(rate)).sort((one, other) => one.seconds - other.seconds), targets.tie);
    return `Of the simulated bandwidths, ${describePair(targets.rates, findAt, "they tie")}.`;
  }
}

function showLink(chart, target, bandwidth, getAlternative, typed, select) {
  follow(() => {
    // Other assumptions are simulated only at the report's own bandwidths.
    const isTyped = !getAlternative(), link = typed.get(), { goal } = size.targets.stops[target.value], { rates, latencies, routeLinks } = size.links;
    for (const element of [...["link", "map", "simulated"].map(find), ...document.querySelectorAll(".typed")]) element.hidden = !isTyped;
    for (const element of [find("winner"), bandwidth.parentNode ?? bandwidth]) element.hidden = isTyped;
    if (isTyped !== find("simulated").contains(find("headline"))) isTyped ? find("simulated").lastChild.append(find("headline")) : find("map").before(find("headline"));
    if (!isTyped) return;
    const choices = link && rankChoices(target.value, link);
    const expected = `Enter a bandwidth from ${rates.map(rate => format(RATES, rate)).join(" to ")} and a latency up to ${formatLatency(latencies[1])}, such as 300 Mbit/s and 40 ms.`;
    find("answer").replaceChildren(...link ? stateAnswer(choices, goal, link) : [expected]);
    find("link").querySelector("tbody").replaceChildren(...link ? tabulateChoices(choices, link) : []);
    find("setting").textContent = link && routeLinks && routeLinks !== 1 ? `On this topology, ${formatLatency(link[1])} is network.latency=${+(1e3 * link[1] / routeLinks).toPrecision(4)}ms.` : "";
    plotMap(chart, own => findLeaders(select(rankChoices(target.value, own))), link, origin || [size.name, `to ${goal}`].filter(Boolean).join(" "));
  });
  chart.on("plotly_click", ({ points: [{ pointIndex: [row, column] }] }) => {
    typed.set(chart.data[0].customdata[row][column]);
    announce();
  });
}

// whether a link has another latency than the one for which Python has computed the times
const isMoved = link => Boolean(link) && Math.abs(link[1] - size.links.start[1]) > 1e-9 * link[1];

function showTargets(targets, target, bandwidth, getAlternative, getLink) {
  const getStop = () => getAlternative()?.stop ?? targets.stops[target.value];
  const reset = make("button", { onclick() {
    target.value = targets.start;
    target.dispatchEvent(new Event("input", { bubbles: true }));
  } }, "Reset");
  target.parentNode?.after(reset);
  follow(() => {
    const [who, rest] = getStop().winners[bandwidth.value];
    find("winner").replaceChildren(make("b", {}, who), ` ${rest}`);
    reset.disabled = +target.value === targets.start;
  });
  if (targets.rates.length < 2 && !data.links) return;
  const title = make("b"), speedup = tick("as speedup", draw);
  const figure = make("figure", { id: "race" }, make("figcaption", {}, title, speedup)), chart = addChart(figure, "time_vs_bandwidth");
  chart.after(make("figcaption", {}, "Shading shows what is fastest, and the blue band the selected bandwidth. Bars, if any, are 95% confidence intervals, and a pale line is a whole run that ends just short of the target."));
  find("figures").prepend(...document.querySelectorAll("#overview > figure:has(img)"));
  find("conclusion").after(figure);
  follow(draw);
  addEventListener("resize", draw);  // which labels fit depends on the width

  function draw() {
    const link = getLink(), isSimulated = size.targets.rates.length > 1;
    const rates = isSimulated ? size.targets.rates : spaceByLog(size.links.drawnRates, 6), own = getAlternative()?.stop ?? size.targets.stops[target.value];
    figure.hidden = !(isSimulated || link) || (size !== data && !own.lines.length);
    if (figure.hidden) return;
    const stop = isMoved(link) || !isSimulated ? followLatency(target.value, link[1], rates) : own;
    if (isMoved(link)) find("conclusion").replaceChildren(...stateRanges(stop, link[1]));
    const baseline = stop.lines.find(line => line.name === targets.baseline && !line.miss);
    speedup.hidden = !baseline || stop.lines.length < 2;
    const reference = !speedup.hidden && speedup.firstChild.checked ? baseline : null;
    title.textContent = `${reference ? "Speedup" : "Time"} to ${stop.goal}`;
    plotTimes(chart, { ...targets, rates }, stop, link?.[0] ?? rates[bandwidth.value], reference, describeSource(getAlternative(), link));
  }
}

function showLosses(figure, { stops, start }, bandwidth, getAlternative, getLink) {
  const controls = make("div", { class: "controls", oninput: announce }), { rates } = data.targets;
  const limit = addSlider("time", "Time limit", stops.map(seconds => format(SECONDS, seconds)), start, controls);
  figure.append(controls);
  const chart = addChart(figure, "loss_vs_bandwidth");
  chart.after(make("figcaption", {}, "A pale line is read in the middle of a schedule. A line is flat where the longest run fits into the time."));
  follow(() => {
    if (size !== data) return;
    const alternative = getAlternative(), link = getLink(), curves = alternative?.curves ?? data.curves, seconds = stops[limit.value];
    figure.querySelector("b").textContent = `Lowest loss within ${format(SECONDS, seconds)}, by bandwidth`;
    const view = { rates, readSeconds, seconds, alone: curves.alone[limit.value], selected: link?.[0] ?? rates[bandwidth.value] };
    plotLosses(chart, curves, view, describeSource(alternative, link));

    function readSeconds(line, rate) {
      const method = isMoved(link) && data.links.methods.find(({ name }) => name === line.name), times = line.paid ?? line.seconds;
      return method ? method.paid.map(readTimes(method, [rate, link[1]])) : times[0].map((_, at) => interpolate(rates.map((own, network) => [own, times[network][at]]), rate));
    }
  });
}

function showCurves(box, curves, target, bandwidth, getAlternative, getLink) {
  const { lines, networks } = curves;
  if (!lines.some(line => line.loss.length)) return box.remove();
  const timed = lines.every(line => line.seconds.every(values => values.at(-1) !== 0));
  const axes = [
    timed && { words: "simulated time", units: SECONDS, of: readSeconds },
    lines[0].slowLinkBytes && { words: "slow-link bytes", units: BYTES, of: line => line.slowLinkBytes },
    lines.every(line => line.bytes.at(-1) !== 0) && { words: "total bytes", units: BYTES, of: line => line.bytes },
    { words: "steps", of: line => line.steps },
  ].filter(Boolean);
  const pick = choice("Loss against", axes.map(each => each.words), draw);
  const ticks = ["log x-axis", "log y-axis", "from the first step"].map(words => tick(words, draw));
  const ends = lines.flatMap(line => line.seconds[0].slice(-1));
  ticks[0].firstChild.checked = timed && Math.max(...ends) > 4 * Math.min(...ends);
  box.append(make("div", { class: "controls" }, pick, ...ticks));
  const chart = addChart(box, "loss_curves");
  follow(draw);

  function readSeconds(line) {
    const link = getLink(), method = link && data.links.methods.find(({ name }) => name === line.name);
    return link ? method.curve.map(readTimes(method, link)) : line.seconds[bandwidth.value];
  }

  function draw() {
    if (size !== data) return;
    const over = axes[pick.lastChild.value], [logX, logY, whole] = ticks.map(label => label.firstChild.checked);
    const network = over.units !== SECONDS ? "" : getLink() ? describeLink(getLink()) : networks[bandwidth.value];
    const view = [over.words, network, logX, logY, whole].join();  // the zoom is kept until this changes
    const alternative = getAlternative(), loss = data.targets?.stops[target.value].loss ?? curves.target;
    plotCurves(chart, alternative?.curves ?? curves, { over, network, logX, logY, whole, view, target: loss }, describeSource(alternative));
  }
}

// --- step breakdown --------------------------------------------------------------------------------------------------

function showLedger(box, rows) {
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
    body.replaceChildren(...sorted.slice(0, 40).map(([name, size]) => make("tr", {}, make("td", { class: "text" }, name), make("td", {}, format(BYTES, size)),
      make("td", {}, `${short(100 * size / total)}%`), make("td", { class: "bar" }, make("div", { style: `width: ${100 * size / sorted[0][1]}%` })))));
    if (sorted.length > 40) body.append(make("tr", {}, make("td", { class: "text" }, `and ${sorted.length - 40} smaller entries`)));
  }
}

function showStepBreakdown(box) {
  const place = make("div"), pick = choice("Method", data.steps.map(step => step.name), draw);
  box.append(make("div", { class: "controls" }, pick), place);
  box.ontoggle = () => box.open && !place.firstChild && draw();

  function draw() {
    const { timeline, network, ledger, bandwidth, missing } = data.steps[pick.lastChild.value];
    place.querySelectorAll(".drawn").forEach(chart => Plotly.purge(chart));
    place.replaceChildren();
    if (timeline) {
      const { step, length, workers, of } = timeline;
      place.append(make("h3", {}, `Timeline at ${bandwidth}`), make("p", {},
        `${step === null ? "Start of the run" : `Step ${step}`}, ${format(SECONDS, length / 1e6)}${of > workers.length ? `, ${workers.length} of ${of} workers` : ""}. `,
        "The top row of each worker shows computation, the rows below it communication. Hover over a bar for details."));
      plotTimeline(addChart(place, "step_timeline"), timeline);
    }
    if (network) {
      const nodes = network.levels.flat(), [from, to, , load] = network.links.reduce((most, link) => link[3] > most[3] ? link : most);
      place.append(make("h3", {}, `Link load at ${bandwidth}`),
        make("p", {}, `Load over the first steps, as a share of capacity. The busiest link, ${nodes[from]} to ${nodes[to]}, is at ${short(load)}%.`));
      plotLinks(addChart(place, "link_load"), network);
    }
    if (ledger.length) {
      place.append(make("h3", {}, "Bytes per worker per step"));
      showLedger(place, ledger);
    }
    if (missing) place.append(make("p", {}, missing));
  }
}

// --- tables ----------------------------------------------------------------------------------------------------------

addEventListener("beforeprint", () => document.querySelectorAll("details:not(.screen)").forEach(each => { each.open = true; }));
// clicking a heading sorts by that column; clicking again reverses the order
addEventListener("click", ({ target: title }) => {
  if (!title.matches("table:not(.answers) th")) return;
  const body = title.closest("table").tBodies[0], up = title.ariaSort !== "ascending" ? 1 : -1;
  const value = row => row.cells[title.cellIndex].dataset.value ?? row.cells[title.cellIndex].textContent;
  title.parentNode.querySelectorAll("th").forEach(each => { each.ariaSort = null; });
  title.ariaSort = up > 0 ? "ascending" : "descending";
  body.append(...[...body.rows].sort((a, b) => up * (value(a) - value(b) || String(value(a)).localeCompare(value(b)))));
});
// long tables get a filter that keeps the rows containing every search word
document.querySelectorAll("details .wide:has(tbody tr:nth-child(9))").forEach(wide => wide.before(make("input", {
  type: "search", class: "screen", placeholder: "Filter rows", "aria-label": "Filter rows", oninput() {
    const words = this.value.toLowerCase().split(/\s+/);
    wide.querySelectorAll("tbody tr").forEach(row => { row.hidden = !words.every(word => row.textContent.toLowerCase().includes(word)); });
  },
})));

// --- start -----------------------------------------------------------------------------------------------------------

// If a browser cannot unpack the library, the page keeps its static figures.
const packed = atob(find("plotly").textContent), archive = new Uint8Array(packed.length).map((_, at) => packed.charCodeAt(at));
document.head.append(make("script", {}, await new Response(new Blob([archive]).stream().pipeThrough(new DecompressionStream("gzip"))).text()));
document.documentElement.classList.add("live");
const typed = data.links && addLinkFields(data.links);
const target = data.curves && data.targets && addSlider("target", `Target ${quantity}`, data.targets.stops.map(stop => stop.text), data.targets.start);
const bandwidth = data.curves && addSlider(typed ? "simulated" : "bandwidth", "Bandwidth", data.curves.networks, 0);
if (data.planned) addSizes(data.planned, typed);
const getAlternative = addAssumptions(target);
const getLink = () => getAlternative() ? null : typed?.get();
const map = typed && addChart(find("map"), "best_by_link");
const selectPair = target && addPair(data.targets, target, getAlternative, typed);
if (typed) showLink(map, target, bandwidth, getAlternative, typed, selectPair);
if (target) showTargets(data.targets, target, bandwidth, getAlternative, getLink);
if (target && data.limits) showLosses(find("within"), data.limits, bandwidth, getAlternative, getLink);
else find("within")?.remove();
if (data.curves) showCurves(find("curves"), data.curves, target, bandwidth, getAlternative, getLink);
showStepBreakdown(find("inside"));
followAddress(announce);
