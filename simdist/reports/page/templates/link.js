// The answer for a link that the reader types. Times are interpolated as in link_map.py; a link is [bit/s, seconds].

const PREFIXES = { k: 1e3, m: 1e6, g: 1e9, t: 1e12 }, DELAYS = { s: 1, ms: 1e-3, us: 1e-6, "µs": 1e-6, "μs": 1e-6 };
const formatLatency = seconds => `${short(1e3 * seconds)} ms`;
const describeLink = ([rate, latency]) => `${format(RATES, rate)} and ${formatLatency(latency)}`;
const percent = share => `${Math.round(100 * share)}%`;
const listNames = names => new Intl.ListFormat("en-GB").format(names);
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

// returns a function from an index to that time on a link, which gives NaN where it is unknown
function readTimes({ parts }, [rate, latency]) {
  const weigh = (fixed, bits, waits) => (fixed ?? NaN) + bits / rate + waits * latency;
  const covering = parts.map(patches => patches.filter(({ borders }) => borders.every(border => weigh(...border) >= 0)));
  const read = (patches, at) => Math.min(...patches.map(({ planes }) => Math.max(...planes.map(([fixed, bits, waits]) => weigh(fixed[at], bits[at], waits[at])))));
  return at => covering.reduce((sum, patches) => sum + (patches.length ? read(patches, at) : NaN), 0);
}

// returns the logarithms of a method's times to a target by seed, if it reaches that; a plan's times are those of a step
const readLogs = (method, target, read) => method.targets[target]?.map(at => Math.log(read(at) * (method.steps?.[target] ?? 1)));

// returns the choices for a target, fastest first; `seconds` is infinite for a miss, and NaN if unknown
function rankChoices(target, link) {
  const { alone } = size.targets.stops[target], { methods } = size.links;
  const choices = methods.map(method => {
    const read = readTimes(method, link), logs = readLogs(method, target, read);
    return { ...method, loss: method.loss ?? method.multipliers[target], read, logs, seconds: logs ? Math.exp(average(logs)) : Infinity };
  });
  if (alone) choices.push({ ...alone, loss: choices.find(({ name }) => name === alone.method)?.loss ?? { text: "–", value: null } });
  return choices.sort((one, other) => one.seconds - other.seconds);
}

// returns the ranked choices that are too close to the first to lose, or null if a time is unknown
const findLeaders = (choices, accuracy = size.links.accuracy) =>
  choices.some(({ seconds }) => isNaN(seconds)) ? null : choices.filter(({ seconds }) => seconds < (1 + accuracy) * choices[0].seconds);

const getColor = choice => choice.read ? data.targets.styles[choice.name].color : "#999999";

// the half-width of Student's t interval for the mean of `values`; NaN for a single one
function measureHalfWidth(values) {
  const mean = average(values), freedom = values.length - 1;
  return size.links.critical[freedom - 1] * Math.sqrt(average(values.map(value => (value - mean) ** 2)) / freedom);
}

// whether two methods share several seeds, and the interval of their paired differences includes zero
function isUndecided(winner, rival) {
  if (!winner.logs || !rival.logs) return false;
  const gaps = winner.seeds.map((seed, at) => rival.logs[rival.seeds.indexOf(seed)] - winner.logs[at]).filter(gap => !isNaN(gap));
  return average(gaps) <= measureHalfWidth(gaps);
}

// Transfer is the time that the link's rate adds without any latency, and waiting is the rest.
function splitStep(choice, [rate]) {
  const { read } = choice, step = read(0), [near, ideal] = [rate, size.links.rates[1]].map(own => readTimes(choice, [own, 0])(0));
  const compute = Math.min(100, Math.round(100 * read(1) / step));
  const transfer = Math.max(0, Math.min(100 - compute, Math.round(100 * (near - ideal) / step))), waiting = 100 - compute - transfer;
  return { step, compute, transfer, waiting, isLatency: 100 * (step - near) / step > waiting / 2 };
}

function explainStep(choice, link) {
  const { step, compute, transfer, waiting, isLatency } = splitStep(choice, link);
  const cause = waiting < 5 ? "" : isLatency ? ", mostly because of the latency" : ", mostly for other links or workers";
  const rest = isNaN(transfer) ? "" : `, ${transfer}% transfer and ${waiting}% waiting${cause}`;
  return `step of ${choice.name} takes ${format(SECONDS, step)}: ${compute}% compute${rest}.`;
}

// returns the nodes of the answer: who wins, in what time, at what loss, and why
function stateAnswer(choices, goal, link) {
  const leaders = findLeaders(choices), [first, second] = choices, where = `at ${describeLink(link)}`;
  if (!leaders) return [`Times change too abruptly ${where} to be interpolated. simdist report --link simulates that link.`];
  if (!leaders.length) return ["No method reaches the target."];
  const across = choices.find(choice => choice.read), time = format(SECONDS, first.seconds);
  const why = `${size === data ? "" : ` That holds for ${size.name} if the token multipliers do.`} ${across === first ? "A" : "One site sends nothing over the link. Across the sites, a"} ${explainStep(across, link)}`;
  if (leaders.length > 1) {
    const names = listNames(leaders.map(({ name }) => name.includes(",") ? `“${name}”` : name));
    return [make("b", {}, "No clear winner"), ` ${where}: ${names} reach ${goal} in about ${time}, within ${percent(size.links.accuracy)} of each other.`, why];
  }
  const lead = isFinite(second?.seconds) ? `, ${(second.seconds / first.seconds).toFixed(2)}× as fast as ${second.name}` : "";
  const rivals = choices.slice(1).filter(rival => isUndecided(first, rival)).map(({ name }) => name);
  const doubt = rivals.length ? ` Its lead over ${listNames(rivals)} is not significant.` : "";
  const best = choices.reduce((least, choice) => (choice.loss.value ?? Infinity) < least.loss.value ? choice : least, first);
  const cost = first.loss.value === null ? "" : ` Its final loss is ${first.loss.text}, ${best === first ? "the lowest" : `against ${best.loss.text} for ${best.method ?? best.name}`}.`;
  return [make("b", {}, first.name), ` is fastest ${where}: ${time} to ${goal}${lead}.`, doubt, cost, why];
}

function tabulateChoices(choices, link) {
  const times = choices.map(({ seconds }) => seconds).filter(isFinite), [scale, unit] = chooseUnit(SECONDS, Math.max(...times));
  const digits = Math.max(0, 2 - Math.floor(Math.log10(Math.min(...times) / scale)));
  const cell = (value, text) => make("td", { "data-value": value }, isNaN(value) ? "–" : text);
  return choices.map(choice => {
    const { name, seconds, loss } = choice, shares = choice.read ? splitStep(choice, link) : {};
    return make("tr", { "data-name": name }, make("td", { class: "text" }, name),
      cell(seconds, isFinite(seconds) ? `${(seconds / scale).toFixed(digits)} ${unit}` : "not reached"), cell(loss.value ?? Infinity, loss.text),
      ...["compute", "transfer", "waiting"].map(part => cell(shares[part], `${shares[part]}%`)));
  });
}

// Returns a stop like those of `targets.stops`, at any latency and over the bandwidths `rates`.
function followLatency(target, latency, rates) {
  const stop = size.targets.stops[target], span = [rates[0], rates.at(-1)];
  const lines = stop.lines.map(({ name, miss }) => {
    const method = size.links.methods.find(one => one.name === name);
    const measure = (rate, read = readTimes(method, [rate, latency])) => miss ? [Math.log(read(method.paid.at(-1)))] : readLogs(method, target, read);
    const points = [...new Set([...spaceByLog(span, 80), ...rates])].sort((one, other) => one - other).map(rate => [rate, Math.exp(average(measure(rate)))]);
    return { name, miss, points, factor: rates.map(rate => Math.exp(measureHalfWidth(measure(rate)))) };
  });
  return { ...stop, lines, ranges: findRanges(spaceByLog(span, 600), rate => rankChoices(target, [rate, latency])) };
}

// returns the ranges of the ascending `rates` in which one choice is first, each with its largest lead
function findRanges(rates, rankAt) {
  const ranges = [];
  let last = null;
  for (const rate of rates) {
    const choices = rankAt(rate), [first, second] = choices;
    if (!findLeaders(choices)?.length) {
      last = null;
      continue;
    }
    if (last?.name !== first.name) {
      if (last) Object.assign(last, { high: rate, end: format(RATES, +rate.toPrecision(2)) });
      const names = first.read ? [first.name] : [`${first.method} on one site alone`, "one site"];
      ranges.push(last = { name: first.name, names, color: getColor(first), low: rate, lead: 1 });
    }
    Object.assign(last, { high: rate, lead: Math.max(last.lead, (second?.seconds ?? Infinity) / first.seconds) });
  }
  return ranges;
}

// returns the nodes of a conclusion, for a stop of followLatency
function stateRanges({ goal, ranges, missed, lines }, latency) {
  const round = rate => format(RATES, +rate.toPrecision(2)), { accuracy } = size.links;
  const rows = ranges.flatMap(({ low, high, names, color, lead }) => [
    make("dt", { style: `background: ${color}40` }, `${round(low)} to ${round(high)}`), make("dd", {}, make("b", {}, names[0])),
    make("dd", {}, lead < 1 + accuracy ? `below ${percent(accuracy)}` : isFinite(lead) ? `up to ${+lead.toPrecision(2)}×` : "")]);
  const misses = [...missed, ...lines.filter(line => line.miss).map(line => line.name)];
  return [
    make("p", {}, `Fastest to ${goal} at a latency of ${formatLatency(latency)}, by bandwidth:`),
    make("dl", { class: "leads" }, make("dt", {}, "range"), make("dd", {}, "fastest"), make("dd", {}, "lead"), ...rows),
    make("p", { class: "hint" }, misses.length ? `Not reached by ${listNames(misses)}. ` : "",
      `These ranges are interpolated, and not tested for significance or under other assumptions. The report's own latency is ${formatLatency(size.links.start[1])}.`)];
}

// says over which of the ascending `rates` each of two choices leads, given the leaders at a rate
function describePair(rates, findAt, tie) {
  const spans = [];
  for (const rate of rates) {
    const leaders = findAt(rate);
    const words = !leaders ? "the times are unknown" : ["neither reaches the target", `${leaders[0]?.name} is faster`, tie][leaders.length];
    if (spans.at(-1)?.words !== words) spans.push({ words, low: rate });
    spans.at(-1).high = rate;
  }
  const locate = (low, high) => low === high ? `at ${low}` : `from ${low} to ${high}`;
  return spans.map(({ words, low, high }) => `${words} ${locate(format(RATES, low), format(RATES, high))}`).join("; ");
}

// draws which choice leads on each link, given the leaders there, and marks the selected `link`
function plotMap(box, findAt, link, origin) {
  const { drawnRates, drawnLatencies, accuracy } = size.links, regions = new Map();
  const x = spaceByLog(drawnRates, 90), y = spaceByLog(drawnLatencies, 60);
  const middles = edges => edges.slice(1).map((edge, at) => Math.sqrt(edge * edges[at]));
  const links = middles(y).map(latency => middles(x).map(rate => [rate, latency]));
  const names = links.map(row => row.map(own => {
    const leaders = findAt(own), winner = leaders?.length === 1 && leaders[0];
    const name = winner ? winner.name : !leaders ? "not interpolated" : leaders.length ? `lead below ${percent(accuracy)}` : "not reached";
    regions.set(name, winner ? getColor(winner) : leaders ? "#ffffff" : "#443322");
    return name;
  }));
  const order = [...regions.keys()], rounded = links.map(row => row.map(own => own.map(value => +value.toPrecision(2))));
  const range = edges => [edges[0], edges.at(-1)].map(Math.log10), milliseconds = y.map(latency => 1e3 * latency);
  return plot(box, [
    {
      type: "heatmap", x, y: milliseconds, z: names.map(row => row.map(name => order.indexOf(name))), zmin: -0.5, zmax: order.length - 0.5,
      colorscale: order.flatMap((name, at) => [at, at + 1].map(end => [end / order.length, regions.get(name)])), showscale: false, opacity: 0.55,
      customdata: rounded, text: names.map((row, up) => row.map((name, at) => `${describeLink(rounded[up][at])}<br>${literal(name)}`)), hoverinfo: "text",
    },
    ...order.map(name => ({ name: literal(name), x: [null], y: [null], mode: "markers", marker: { symbol: "square", size: 13, opacity: 0.55, color: regions.get(name), line: { color: "#555", width: 1 } } })),
    { name: "your link", x: [link?.[0]], y: [link && 1e3 * link[1]], mode: "markers", hoverinfo: "skip", marker: { size: 11, color: "white", line: { color: "black", width: 2.5 } } },
  ], {
    height: 310, dragmode: false,
    xaxis: axis("Bandwidth per link (bit/s, log scale)", { ...LOG, tickformat: "~s", range: range(x), showgrid: false, ticks: "outside" }),
    yaxis: axis("One-way latency (ms, log scale)", { ...LOG, nticks: 6, range: range(milliseconds), showgrid: false, ticks: "outside" }),
  }, origin);
}
