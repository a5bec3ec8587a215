// The report's views, which show the reader's state (state.js) from the data of explorer_data.py.

const find = id => document.getElementById(id);
const data = JSON.parse(find("data").textContent), { origin, quantity, stated } = find("data").dataset;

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
  const { file, text } = target.dataset, image = target.closest("figure")?.querySelector("img");
  if (text) download(file, URL.createObjectURL(new Blob([text])));
  else if (file) download(file, file.endsWith(".svg") ? image.src : rasterize(image));
});

// --- the scene: what the state selects ---------------------------------------------------------------------------------

// adds a bandwidth to ascending ones if it lies beyond them
const extendRates = (rates, rate) => [...rate < rates[0] ? [rate] : [], ...rates, ...rate > rates.at(-1) ? [rate] : []];

// returns the model, its race at the reader's latency, and whether that `isMoved` from the one that Python has written about
function selectScene() {
  const isPlanned = state.size > 0, model = isPlanned ? data.planned : data, alternative = !isPlanned && data.alternatives[state.assumptions - 1];
  // Other assumptions are simulated only at the report's own bandwidths, and at one latency.
  const links = alternative ? null : model.links, { rates } = model, stop = (alternative || model).stops?.[state.target], own = model.links?.start[1];
  const isMoved = Boolean(links) && Math.abs(state.latency - own) > 1e-9 * own;
  const rate = state.bandwidth ?? rates[0], latency = alternative ? alternative.latency ?? undefined : isMoved ? state.latency : own;
  // An assumption that changes the latency names it already.
  const namesLatency = latency >= 0 && (!alternative || latency === own);
  const condition = [alternative?.name, namesLatency && `at a latency of ${formatLatency(latency)}`].filter(Boolean).join(", ");
  const scene = { isPlanned, model, alternative, links, rates, rate, latency, isMoved, namesLatency, condition, curves: alternative?.curves ?? data.curves };
  if (!stop) return scene;
  scene.stop = { ...stop, uncertainty: stop.uncertainty ?? model.stops[state.target].uncertainty };
  const known = rates.length > 1 || !links ? rates : spaceByLog(links.drawnRates, 6).map(one => +one.toPrecision(2));
  scene.race = buildRace(scene, known, latency);
  return scene;
}

let scene, statedTimes;

// the note above a chart, which stays with it when it is downloaded
const describeSource = (withLatency = true) =>
  [origin, scene.model.name, scene.alternative?.name, withLatency && scene.links && `latency ${formatLatency(scene.latency)}`].filter(Boolean).join("; ");

// keeps the reader's two choices, if two are selected
function selectPair(race) {
  const names = Object.keys(data.styles), pair = [state.compare - 1, state.with];
  return state.compare ? selectChoices(race, ({ name, method }) => pair.includes(method ? names.length : names.indexOf(name))) : race;
}

// --- controls --------------------------------------------------------------------------------------------------------

// completes a change of the model: a link that the reader has not changed moves along
function completeSize(changes) {
  const [before, after] = [state.size, changes.size ?? state.size].map(size => (size ? data.planned : data).links?.start);
  const isOwn = before !== after && [state.bandwidth, state.latency].every((value, at) => Math.abs(value - before[at]) <= 1e-9 * value);
  return isOwn ? { bandwidth: after[0], latency: after[1], ...changes } : changes;
}

function addControls(box) {
  const { links, rates, planned, stops, curves, alternatives } = data, span = links?.rates ?? [rates[0], rates.at(-1)];
  addMenu(box, "size", "Model", ["as trained", ...planned ? [`${planned.name}, planned`] : []], completeSize);
  if (planned) controls.set("size", { ...controls.get("size"), format: at => ["trained", planned.name][at], parse: text => ["trained", planned.name].indexOf(text) });
  if (curves && span[0] < span[1]) {
    const expected = `Enter a bandwidth from ${span.map(rate => format(RATES, rate)).join(" to ")}. The page still shows the last valid one.`;
    addField(box, "bandwidth", "Your bandwidth", "Mbit/s", parseRate, span, links?.start[0] ?? span[0], expected);
  }
  if (links) {
    const expected = `Enter a latency of up to ${formatLatency(links.latencies[1])}, such as 40 ms. The page still shows the last valid one.`;
    const input = addField(box, "latency", "One-way latency", "ms", parseLatency, links.latencies, links.start[1], expected);
    views.push(() => {
      const wasDisabled = input.disabled;
      input.disabled = !scene.links;
      if (input.disabled || wasDisabled) controls.get("latency").show(scene.latency);
    });
  }
  const slider = addSlider(box, "target", `Target ${quantity}`, stops?.map(stop => stop.text) ?? [], data.start ?? 0);
  if (stops?.length > 1) {
    const reset = box.appendChild(make("button", { onclick: () => update({ target: data.start }) }, "Reset"));
    views.push(() => {
      reset.disabled = state.target === data.start;
      // The slider offers only the targets that have a result, besides the one that is set.
      const isOffered = (stop, at) => !stop.obstacle || at === state.target, offered = scene.model.stops;
      Object.assign(slider, { min: offered.findIndex(isOffered), max: offered.findLastIndex(isOffered), value: state.target });
    });
  }
  addMenu(box, "assumptions", "Assumptions", [stated, ...alternatives.map(({ name }) => name)]);
}

function addPair(box) {
  const options = [...Object.keys(data.styles), ...data.stops.some(({ lines }) => lines.some(line => line.method)) ? ["one site alone"] : []];
  if (options.length < 2) return;
  const separate = changes => {
    const { compare, with: other } = { ...state, ...changes };
    return compare - 1 === other ? { ...changes, with: (other + 1) % options.length } : changes;
  };
  addMenu(box, "compare", "Compare", ["all methods", ...options], separate);
  const second = addMenu(box, "with", "with", options, separate), text = box.appendChild(make("p", { "aria-live": "polite" }));
  views.push(() => {
    second.hidden = !state.compare;
    text.textContent = state.compare ? describePair(selectPair(scene.race)) : "";
  });
}

// --- views -----------------------------------------------------------------------------------------------------------

// shows the conclusion, the results and the caveats that Python has written, and rewrites what the reader's choices change
function showConclusion() {
  const { isPlanned, alternative, isMoved, stop, race, links, rate, rates, latency, namesLatency, condition } = scene;
  const isWritten = alternative && state.target === (data.start ?? 0), read = (kind, at) => [...document.querySelectorAll(`template.${kind}`)[at].content.cloneNode(true).children];
  const parts = isWritten ? read("alternative", state.assumptions - 1) : read("stop", state.target);
  const [conclusion, caveats] = isPlanned ? read("planned", state.target) : [parts[0], parts[2]];
  Object.entries({ conclusion, results: parts[1], caveats }).forEach(([id, part]) => find(id).replaceChildren(part));
  document.documentElement.classList.toggle("at-size", isPlanned);
  if (alternative && !isWritten) {
    find("conclusion").replaceChildren(...stateRanges(race, stop.goal, alternative.name, ""));
  } else if (race && links && !stop.obstacle && (isMoved || (rates.length < 2 && rate !== rates[0]))) {
    const note = `These times are interpolated to within ${percent(links.accuracy)}, and not tested under other assumptions. The report's own latency is ${formatLatency(links.start[1])}.`;
    find("conclusion").replaceChildren(...stateRanges(race, stop.goal, condition, note));
  }
  if (!isPlanned && isWritten && stop) retimeTable(find("results"), null, namesLatency && `at a latency of ${formatLatency(latency)}`);
  else if (!isPlanned && stop) retimeTable(find("results"), (isMoved || alternative) && race, condition);
  const times = find("times");
  if (!times || !stop) return;
  // The other detailed tables say that they keep the report's own settings.
  statedTimes ??= times.cloneNode(true);
  times.replaceChildren(...statedTimes.cloneNode(true).children);
  if (isPlanned || !(isMoved || alternative || state.target !== data.start)) return;
  times.firstElementChild.textContent = `Simulated time to ${stop.goal}`;
  retimeTable(times, race, condition);
}

// names the `condition` in the title of a box, and replaces the times in its table by those of a race, if one is given
function retimeTable(box, race, condition) {
  if (condition) box.querySelector("h2, summary").append(`, ${condition}`);
  if (!race) return;
  const table = box.querySelector("table"), rows = [...table.tBodies[0].rows];
  const choices = rows.map(row => race.choices.find(({ name }) => name === row.cells[0].textContent));
  [...table.tHead.rows[0].cells].forEach((heading, column) => {
    const rate = data.rates[data.curves.networks.indexOf(heading.textContent)], seconds = choices.map(choice => choice?.seconds(rate) ?? NaN);
    if (rate) formatTimes(seconds).forEach((text, at) => rows[at].cells[column].replaceWith(make("td", { "data-value": seconds[at] }, choices[at]?.isAtMost ? "≤" : "", text)));
  });
  // The files and the notes belong to the times that Python has simulated.
  box.querySelectorAll(".downloads, .bottlenecks").forEach(element => element.remove());
}

function showAnswer() {
  const { stop, race, links, rate, rates, latency, namesLatency, alternative, isPlanned, model } = scene;
  // Runs that share no bandwidth have one time each.
  const own = rate ?? stop.lines.find(({ points }) => points)?.points[0][0];
  const verdict = !stop.obstacle && decideAt(race, own), link = [rate, latency];
  const where = rate > 0 ? ` at ${namesLatency ? describeLink(link) : format(RATES, rate)}${alternative ? `, ${alternative.name}` : ""}` : "";
  const obstacle = stop.obstacle ?? (links ? `Times change too abruptly${where} to be interpolated. simdist report --link simulates that link.`
    : `Other assumptions are simulated only ${rates.length > 1 ? "from" : "at"} ${[...new Set([rates[0], rates.at(-1)])].map(one => format(RATES, one)).join(" to ")}.`);
  const planned = isPlanned && verdict ? ` That is planned for ${model.name}.` : "";
  find("answer").replaceChildren(...verdict ? [...stateAnswer(verdict, stop.goal, where), planned, verdict.leaders.length ? explainStep(verdict, links, link) : ""] : [obstacle]);
  const table = find("link").querySelector("table");
  table.tBodies[0].replaceChildren(...verdict ? tabulateChoices(verdict, links, link) : []);
  table.hidden = !verdict || !(links || rates.length > 1);
  table.classList.toggle("unmapped", !links);
  find("cost").textContent = isPlanned ? "token multiplier" : "final loss";
  const route = links?.routeLinks ?? 1;
  find("setting").textContent = alternative && data.links && state.latency !== data.links.start[1] ? `Other assumptions are simulated at one latency; ${formatLatency(state.latency)} applies again without them.`
    : route !== 1 ? `On this topology, ${formatLatency(latency)} is network.latency=${+(1e3 * latency / route).toPrecision(4)}ms.` : "";
}

function showRace() {
  const title = make("b"), speedup = tick("as speedup", draw), pair = make("div", { id: "pair", class: "controls" });
  const figure = make("figure", { id: "race" }, make("figcaption", {}, title, speedup)), chart = addChart(figure, "time_vs_bandwidth");
  chart.after(pair, make("figcaption", {}, "Shading shows the winner, a dotted box a tie, and the blue band your bandwidth. Bars are the intervals of the times, and a pale line is only a bound."));
  find("figures").prepend(...document.querySelectorAll("#overview > figure:has(img)"));
  find("link").after(figure);
  addPair(pair);
  views.push(draw);
  addEventListener("resize", draw);  // which labels fit depends on the width

  function draw() {
    const { stop, links, rate, isPlanned } = scene, race = selectPair(scene.race);
    figure.hidden = race.rates.length < 2 || Boolean(stop.obstacle);
    if (figure.hidden) return;
    const baseline = race.choices.find(({ name, isMissed }) => name === data.baseline && !isMissed);
    speedup.hidden = !baseline || race.choices.length < 2;
    const isSpeedup = !speedup.hidden && speedup.firstChild.checked;
    title.textContent = `${isSpeedup ? "Speedup" : "Time"} to ${stop.goal}`;
    const crossovers = state.compare ? findRanges(race).crossovers : findBreakEvens(race, stop.reference);
    plotTimes(chart, race, { goal: stop.goal, isPlanned, crossovers, selected: rate, shown: links ? extendRates(race.rates, rate) : race.rates, baseline: isSpeedup && baseline }, describeSource());
  }
}

function showMap(figure) {
  const chart = addChart(figure, "best_by_link");
  views.push(() => {
    const { links, stop, rate, latency } = scene, isFirst = !chart.data;
    figure.hidden = !links || Boolean(stop.obstacle);
    if (figure.hidden) return;
    const raceAt = own => selectPair(buildRace(scene, links.drawnRates, own));
    plotMap(chart, raceAt, links, [rate, latency], origin || [scene.model.name, `to ${stop.goal}`].filter(Boolean).join(" "));
    if (!isFirst) return;
    chart.on("plotly_click", ({ points: [{ pointIndex: [row, column] }] }) => {
      const [bandwidth, clicked] = chart.data[0].customdata[row][column];
      update({ bandwidth, latency: clicked });
    });
  });
}

// returns the seconds of a curve's points at the reader's latency, from the `simulated` ones and the `kind` of fitted ones
function readCurveSeconds(line, rate, kind, simulated) {
  const { links, latency } = scene, read = readTimes(links, line.name, [rate || line.rates[0], latency]), indices = findFit(links, line.name)?.[kind];
  return simulated[0].map((_, at) => read(line.rates.map((own, network) => [own, simulated[network][at]]), fitted => fitted(indices[at]))[0]);
}

// the reader's bandwidth, or the closest one for which the curves have times
const getCurveRate = () => scene.links ? scene.rate : Math.min(scene.rates.at(-1), Math.max(scene.rates[0], scene.rate));

function showLosses(figure, { stops, start, uncertainty }) {
  const box = make("div", { class: "controls" }), answer = make("p", { id: "lowest", "aria-live": "polite" });
  addSlider(box, "time", "Time limit", stops.map(seconds => format(SECONDS, seconds)), start);
  figure.append(box, answer);
  const chart = addChart(figure, "loss_vs_bandwidth");
  chart.after(make("figcaption", {}, "The lowest loss at your bandwidth has a thick line. Other lines are pale where they are read in the middle of a schedule, and flat where the longest run fits into the time."));
  views.push(() => {
    if (scene.isPlanned) return;
    const { curves } = scene, seconds = stops[state.time], alone = curves.alone[state.time], rate = getCurveRate();
    const readSeconds = (line, own) => readCurveSeconds(line, own, "paid", line.paid ?? line.seconds);
    const reached = [...curves.lines.map(line => ({ name: line.name, ...findLossWithin(line, readSeconds(line, rate), seconds) })), ...alone ? [alone] : []];
    const entries = reached.filter(({ loss }) => loss !== null).map(one => ({ ...one, value: one.loss, least: one.loss }));
    const leaders = findUnbeaten(entries, readMargins(uncertainty, 0, alone ? { [alone.name]: alone.method } : {}));
    const values = listNames(leaders.map(({ loss, isFinal }) => loss.toPrecision(4) + (isFinal ? "" : " (mid-schedule)"))), where = `at ${format(RATES, rate)}`;
    answer.replaceChildren(...leaders.length ? [make("b", {}, listNames(leaders.map(nameChoice))), ` ${leaders.length > 1 ? "tie for" : "has"} the lowest loss ${where}: ${values}.`] : [`No method has a loss yet ${where}.`]);
    figure.querySelector("b").textContent = `Lowest loss within ${format(SECONDS, seconds)}, by bandwidth`;
    const rates = extendRates(data.rates, rate);
    plotLosses(chart, curves, { rates, readSeconds, seconds, alone, selected: rate, leaders: leaders.map(({ name }) => name) }, describeSource());
  });
}

function showCurves(box, curves) {
  const { lines, networks } = curves;
  if (!lines.some(line => line.loss.length)) return box.remove();
  const timed = lines.every(line => line.seconds.every(values => values.at(-1) !== 0));
  const axes = [
    timed && { words: "simulated time", units: SECONDS, of: line => readCurveSeconds(line, getCurveRate(), "curve", line.seconds) },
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
  views.push(draw);

  function draw() {
    if (scene.isPlanned) return;
    const over = axes[pick.lastChild.value], [logX, logY, whole] = ticks.map(label => label.firstChild.checked), rate = getCurveRate();
    const network = over.units !== SECONDS ? "" : scene.links ? describeLink([rate, scene.latency]) : rate > 0 ? format(RATES, rate) : networks[0];
    const view = [over.words, network, logX, logY, whole].join();  // the zoom is kept until this changes
    const target = data.stops?.[state.target].loss ?? curves.target;
    plotCurves(chart, scene.curves, { over, network, logX, logY, whole, view, target }, describeSource(false));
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
views.push(() => { scene = selectScene(); }, showConclusion);
addControls(find("sliders"));
new ResizeObserver(([{ target }]) => document.body.style.setProperty("--bar", `${target.offsetHeight}px`)).observe(find("controls"));
if (data.stops) {
  find("link").hidden = false;
  views.push(showAnswer);
  if (data.rates.length > 1 || data.links) showRace();
  if (data.links) showMap(find("map"));
}
if (data.stops && data.limits) showLosses(find("within"), data.limits);
else find("within")?.remove();
if (data.curves) showCurves(find("curves"), data.curves);
showStepBreakdown(find("inside"));
update(completeSize(readAddress()), true);
addEventListener("hashchange", () => update(completeSize(readAddress())));
