// The answer for a link that the reader types. It mirrors link_map.py; a link is [bit/s, seconds].

const PREFIXES = { k: 1e3, m: 1e6, g: 1e9, t: 1e12 }, DELAYS = { s: 1, ms: 1e-3, us: 1e-6, "µs": 1e-6, "μs": 1e-6 };
const formatLatency = seconds => `${short(1e3 * seconds)} ms`;
const describeLink = ([rate, latency]) => `${format(RATES, rate)} and ${formatLatency(latency)}`;
const percent = share => `${Math.round(100 * share)}%`;
const listNames = (names, type = "conjunction") => new Intl.ListFormat("en-GB", { type }).format(names);
const nameChoice = ({ name, method }) => method ? `${method} on one site alone` : name.includes(",") ? `“${name}”` : name;
const average = values => values.reduce((sum, value) => sum + value, 0) / values.length;
const spaceByLog = ([low, high], count) => Array.from({ length: count + 1 }, (_, at) => Math.min(high, low * (high / low) ** (at / count)));

// Both parsers return NaN for anything else. A number alone is in Mbit/s or ms, as the labels say.
const splitUnit = text => text.trim().replace(/(?<=^[1-9]\d{0,2}),(?=\d{3}\b)/, "").match(/^([\d.]+(?:e[+-]?\d+)?)\s*(\S*)$/i)?.slice(1) ?? [NaN, ""];
function parseRate(text) {
  const [number, unit] = splitUnit(text), parts = (unit || "M").match(/^([kKmMgGtT]?)(?:[bB]it(?:\/s)?|b\/s|bps|(B\/s))?$/);
  return parts ? number * (PREFIXES[parts[1].toLowerCase()] ?? 1) * (parts[2] ? 8 : 1) : NaN;
}
function parseLatency(text) {
  const [number, unit] = splitUnit(text);
  return number * DELAYS[unit || "ms"];
}

// returns a function from an index to that fitted time on a link, or NaN; it is read from the patch with the least time `by`
function readFit({ parts }, [rate, latency]) {
  const weigh = (fixed, bits, waits) => (fixed ?? NaN) + bits / rate + waits * latency;
  const covering = parts.map(patches => patches.filter(({ borders }) => borders.every(border => weigh(...border) >= 0)));
  const read = ({ planes }, at) => Math.max(...planes.map(([fixed, bits, waits]) => weigh(fixed[at], bits[at], waits[at])));
  return (at, by = at) => covering.reduce((sum, patches) => {
    const times = patches.map(patch => read(patch, by)), lowest = patches[times.indexOf(Math.min(...times))];
    return sum + (lowest ? read(lowest, at) : NaN);
  }, 0);
}

// the seconds at a bandwidth, given ascending [bandwidth, seconds]; linear in 1 / bandwidth, as in interpolation.py
function interpolate(points, rate) {
  const above = points.findIndex(([known]) => known >= rate);
  if (above < 1 || points[above][0] === rate) return points.at(above)[1];
  const [[low, slow], [high, fast]] = points.slice(above - 1);
  return fast + (slow - fast) * (1 / rate - 1 / high) / (1 / low - 1 / high);
}

// the least seconds that agree with those points, as in bound_seconds_below
function boundBelow(points, rate) {
  const above = points.findIndex(([known]) => known >= rate), between = interpolate(points, rate);
  if (above < 1 || points[above][0] === rate) return between;
  const miss = ([known, seconds], [other, otherSeconds]) => Math.abs(seconds + (otherSeconds - seconds) * (1 / rate - 1 / known) / (1 / other - 1 / known) - between);
  const fromSlower = miss(points[above - 1], points[above - 2] ?? [Infinity, 0]), fromFaster = miss(points[above], points[above + 1] ?? [Infinity, points[above][1]]);
  return Math.max(between - Math.min(fromSlower, fromFaster), Math.min(points[above - 1][1], points[above][1]));
}

const findFit = (links, name) => links?.methods.find(method => method.name === name);

// The source of every time on the page, as in extend_curve. Returns a function that gives a method's seconds on a link
// and their lower bound, or NaN, from its simulated `points` and from a `select`ion of its fitted times.
function readTimes(links, name, [rate, latency]) {
  const fit = findFit(links, name), own = links?.start[1], read = fit && readFit(fit, [rate, latency]);
  const delay = !fit || latency === own ? 1 : latency < fit.smooth[0] ? 0 : latency > fit.smooth[1] ? Infinity : latency / own;
  return (points, select) => {
    const nearest = Math.min(points.at(-1)[0], Math.max(points[0][0], rate)), simulated = interpolate(points, nearest);
    const low = Math.min(1, nearest / rate, delay), high = Math.max(1, nearest / rate, delay);
    const seconds = low === high ? simulated : fit ? Math.min(high * simulated, Math.max(low * simulated, select(read))) : NaN;
    return [seconds, seconds * boundBelow(points, nearest) / simulated];
  };
}

// returns the margin between two named choices, given `halfWidths` by `names`, and the smallest difference that decides
function readMargins({ names, halfWidths }, resolution, sources = {}) {
  const rows = new Map(names.map((name, at) => [name, at])), locate = name => rows.get(sources[name] ?? name);
  return (one, other) => Math.max(resolution, halfWidths[locate(one)]?.[locate(other)] ?? 0);
}

// returns the race of a stop's lines at a latency; its ranges and crossovers are those within `rates`
function buildRace({ stop, links, rates: simulated }, rates, latency) {
  const choices = stop.lines.map(line => {
    const { name, points, method, isMissed } = line, fit = findFit(links, name), indices = fit?.targets?.[state.target];
    // A plan's time, like the bound of a method that misses the target, is a multiple of its step.
    const select = read => indices ? Math.exp(average(indices.map(at => Math.log(read(at))))) : read(0) * points[0][1] / fit.step[0][1];
    const time = rate => !points ? [Infinity, Infinity] : method ? [points[0][1], points[0][1]] : readTimes(links, name, [rate, latency])(points, select);
    const drawn = rate => time(rate)[0];
    return { ...line, drawn, seconds: isMissed ? () => Infinity : drawn, least: rate => time(rate)[1] };
  });
  const sources = Object.fromEntries(stop.lines.map(({ name, method }) => [name, method]));
  // A lead must exceed the error of the fit, which vanishes toward the simulated links.
  const distance = (one, other) => one === other ? 0 : Math.abs(Math.log(one / other));
  const blur = rate => !links ? 0 : Math.min(links.accuracy, distance(latency, links.start[1]) + Math.log(Math.max(1, simulated[0] / rate, rate / simulated.at(-1))));
  return { rates, choices, blur, interval: stop.interval, margin: readMargins(stop.uncertainty, data.ranges.resolution, sources) };
}

const getColor = choice => choice.method ? "#999999" : data.styles[choice.name].color;
const getRangeColor = ({ choices }) => choices.length > 1 ? "#ffffff" : getColor(choices[0]);

// Transfer is the time that the link's rate adds without any latency, and waiting is the rest.
function splitStep(links, name, link) {
  const fit = findFit(links, name);
  if (!fit) return {};
  const [step, near, ideal] = [link, [link[0], 0], [links.rates[1], 0]].map(own => readTimes(links, name, own)(fit.step, read => read(0))[0]);
  const busy = readFit(fit, link)(1, 0), compute = Math.min(100, Math.round(100 * busy / step));
  const transfer = Math.max(0, Math.min(100 - compute, Math.round(100 * (near - Math.max(ideal, busy)) / step))), waiting = 100 - compute - transfer;
  return { step, compute, transfer, waiting, isLatency: 100 * (step - near) / step > waiting / 2 };
}

function explainStep({ order }, links, link) {
  const across = order.find(({ choice }) => !choice.method), { step, compute, transfer, waiting, isLatency } = splitStep(links, across?.name, link);
  if (!step) return "";
  const cause = waiting < 5 ? "" : isLatency ? ", mostly because of the latency" : ", mostly for other links or workers";
  const split = isNaN(transfer) ? "" : `: ${compute}% compute, ${transfer}% transfer and ${waiting}% waiting${cause}`;
  const start = across === order[0] ? "A" : "One site sends nothing over the link. Across the sites, a";
  return ` ${start} step of ${across.name} takes ${format(SECONDS, step)}${split}.`;
}

// returns the nodes of the answer: who wins or ties, in what time, and at what loss
function stateAnswer({ leaders, undecided, order, regret }, goal, where) {
  if (!leaders.length) return [`No method reaches ${goal}.`];
  const [first, second] = order, time = ({ value, choice }) => (choice.isAtMost ? "at most " : "") + format(SECONDS, Math.exp(value)), name = ({ choice }) => nameChoice(choice);
  const open = undecided.length ? ` With more steps, ${listNames(undecided.map(name), "disjunction")} may be faster.` : "";
  if (leaders.length > 1) {
    const cost = describeTieCost(Math.max(...leaders.map(one => regret(one.name))), leaders.length);
    return [make("b", {}, `${listNames(leaders.map(name))} tie`), `${where}: ${listNames(leaders.map(time))} to ${goal}; ${cost}.`, open];
  }
  const lead = second?.value < Infinity && !isBound(first, second) ? `, ${formatFactor(Math.exp(second.value - first.value))} as fast as ${name(second)}` : "";
  const loss = first.choice.cost, best = order.reduce((least, one) => (one.choice.cost.value ?? Infinity) < least.choice.cost.value ? one : least, first).choice;
  const owner = ({ name, method }) => nameChoice({ name: method ?? name });
  const cost = loss.value === null ? "" : ` The final loss of ${owner(first.choice)} is ${loss.text}, ${best === first.choice ? "the lowest" : `against ${best.cost.text} for ${owner(best)}`}.`;
  return [make("b", {}, name(first)), ` is fastest${where}: ${time(first)} to ${goal}${lead}.`, cost, open];
}

// returns the texts of times in one unit and with equal decimals
function formatTimes(seconds) {
  const times = seconds.filter(isFinite), [scale, unit] = chooseUnit(SECONDS, Math.max(...times));
  const digits = Math.max(0, 2 - Math.floor(Math.log10(Math.min(...times) / scale)));
  return seconds.map(time => isFinite(time) ? `${(time / scale).toFixed(digits)} ${unit}` : time > 0 ? "not reached" : "–");
}

function tabulateChoices({ order }, links, link) {
  const seconds = order.map(({ value }) => Math.exp(value)), texts = formatTimes(seconds);
  const cell = (value, text, kind = "") => make("td", { class: kind, "data-value": value }, isNaN(value) ? "–" : text);
  return order.map(({ name, choice: { cost, isAtMost } }, at) => {
    const shares = splitStep(links, name, link);
    return make("tr", { "data-name": name }, make("td", { class: "text" }, name), cell(seconds[at], (isAtMost ? "≤" : "") + texts[at]), cell(cost.value ?? Infinity, cost.text),
      ...["compute", "transfer", "waiting"].map(part => cell(shares[part], `${shares[part]}%`, "share")));
  });
}

// returns the nodes of a conclusion that Python has not written
function stateRanges(race, goal, condition, note) {
  const rows = findRanges(race).ranges.flatMap(range => {
    const { choices, lead, regret } = range;
    return [
      make("dt", { style: `background: ${getRangeColor(range)}40` }, describeSpan(range)), make("dd", {}, make("b", {}, listNames(choices.map(nameChoice), "disjunction"))),
      make("dd", {}, choices.length > 1 ? `tie; ${formatTieCost(regret)}` : isFinite(lead) ? `up to ${formatFactor(lead)}` : "")];
  });
  if (!rows.length) return [make("p", {}, `No method reaches ${goal}.`)];
  const misses = race.choices.filter(({ isMissed }) => isMissed).map(nameChoice);
  return [
    make("p", {}, `Fastest to ${goal} ${condition}, by bandwidth (${race.interval}s):`),
    make("dl", { class: "leads" }, make("dt", {}, "range"), make("dd", {}, "fastest"), make("dd", {}, "lead"), ...rows),
    make("p", { class: "hint" }, misses.length ? `Not ranked: ${listNames(misses)}. ` : "", note)];
}

// says where each of two choices wins, and where they cross
function describePair(race) {
  const { ranges, crossovers } = findRanges(race);
  const parts = ranges.map(range => `${range.choices.length > 1 ? `they tie (${describeTieCost(range.regret, 2)})` : `${nameChoice(range.choices[0])} is faster`} ${range.low < range.high ? "from" : "at"} ${describeSpan(range)}`);
  const inner = crossovers.filter(one => !ranges.some(({ end }) => end === one)).map(({ text }) => text);
  const text = `${parts.join("; ") || "neither reaches the target"}.${inner.length ? ` Their mean times cross at ${listNames(inner)}.` : ""}`;
  return text.replace(/^(they|neither)/, word => word[0].toUpperCase() + word.slice(1));
}

// draws the winner on each link, given the race at a latency, and marks the selected `link`
function plotMap(box, raceAt, { drawnRates, drawnLatencies }, link, origin) {
  const widen = ([low, high], value) => value > 0 ? [Math.min(low, value / 1.2), Math.max(high, 1.2 * value)] : [low, high];
  const include = (span, value) => value >= span[0] && value <= span[1] ? span : widen(span, value), regions = new Map();
  const x = spaceByLog(include(drawnRates, link[0]), 90), y = spaceByLog(include(drawnLatencies, link[1]), 60);
  const middles = edges => edges.slice(1).map((edge, at) => Math.sqrt(edge * edges[at]));
  const names = middles(y).map(raceAt).map(race => middles(x).map(rate => {
    const leaders = decideAt(race, rate)?.leaders, winner = leaders?.length === 1 && leaders[0].choice;
    const name = winner ? winner.name : !leaders ? "not interpolated" : leaders.length ? "tie" : "not reached";
    regions.set(name, winner ? getColor(winner) : leaders ? "#ffffff" : "#443322");
    return name;
  }));
  const order = [...regions.keys()], rounded = middles(y).map(latency => middles(x).map(rate => [rate, latency].map(value => +value.toPrecision(2))));
  const range = edges => [edges[0], edges.at(-1)].map(Math.log10), milliseconds = y.map(latency => 1e3 * latency);
  return plot(box, [
    {
      type: "heatmap", x, y: milliseconds, z: names.map(row => row.map(name => order.indexOf(name))), zmin: -0.5, zmax: order.length - 0.5,
      colorscale: order.flatMap((name, at) => [at, at + 1].map(end => [end / order.length, regions.get(name)])), showscale: false, opacity: 0.55,
      customdata: rounded, text: names.map((row, up) => row.map((name, at) => `${describeLink(rounded[up][at])}<br>${literal(name)}`)), hoverinfo: "text",
    },
    ...order.map(name => ({ name: literal(name), x: [null], y: [null], mode: "markers", marker: { symbol: "square", size: 13, opacity: 0.55, color: regions.get(name), line: { color: "#555", width: 1 } } })),
    { name: "your link", x: [link[0]], y: [1e3 * Math.max(link[1], y[0])], mode: "markers", cliponaxis: false, hoverinfo: "skip", marker: { size: 11, color: "white", line: { color: "black", width: 2.5 } } },
  ], {
    height: 310, dragmode: false,
    xaxis: axis("Bandwidth per link (bit/s, log scale)", { ...LOG, tickformat: "~s", range: range(x), showgrid: false, ticks: "outside" }),
    yaxis: axis("One-way latency (ms, log scale)", { ...LOG, nticks: 6, range: range(milliseconds), showgrid: false, ticks: "outside" }),
  }, origin);
}
