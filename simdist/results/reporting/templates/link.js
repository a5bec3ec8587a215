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

// returns the choices for a target, fastest first; `seconds` is infinite for a miss, and NaN if unknown
function rankChoices(target, link) {
  const { alone } = data.targets.stops[target], { methods } = data.links;
  const choices = methods.map(method => {
    const read = readTimes(method, link), logs = method.targets[target]?.map(at => Math.log(read(at)));
    return { ...method, read, logs, seconds: logs ? Math.exp(average(logs)) : Infinity };
  });
  if (alone) choices.push({ ...alone, loss: methods.find(({ name }) => name === alone.method).loss });
  return choices.sort((one, other) => one.seconds - other.seconds);
}

// returns the ranked choices that are too close to the first to lose, or null if a time is unknown
const findLeaders = (choices, accuracy = data.links.accuracy) =>
  choices.some(({ seconds }) => isNaN(seconds)) ? null : choices.filter(({ seconds }) => seconds < (1 + accuracy) * choices[0].seconds);

// whether two methods share several seeds, and Student's t interval of their paired differences includes zero
function isUndecided(winner, rival) {
  if (!winner.logs || !rival.logs) return false;
  const gaps = winner.seeds.map((seed, at) => rival.logs[rival.seeds.indexOf(seed)] - winner.logs[at]).filter(gap => !isNaN(gap));
  const mean = average(gaps), freedom = gaps.length - 1;
  return freedom > 0 && mean <= data.links.critical[freedom - 1] * Math.sqrt(average(gaps.map(gap => (gap - mean) ** 2)) / freedom);
}

// Transfer is the time that the link's rate adds without any latency, and waiting is the rest.
function splitStep(choice, [rate]) {
  const { read } = choice, step = read(0), [near, ideal] = [rate, data.links.rates[1]].map(own => readTimes(choice, [own, 0])(0));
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
  const why = ` ${across === first ? "A" : "One site sends nothing over the link. Across the sites, a"} ${explainStep(across, link)}`;
  if (leaders.length > 1) {
    const names = listNames(leaders.map(({ name }) => name.includes(",") ? `“${name}”` : name));
    return [make("b", {}, "No clear winner"), ` ${where}: ${names} reach ${goal} in about ${time}, within ${percent(data.links.accuracy)} of each other.`, why];
  }
  const lead = isFinite(second?.seconds) ? `, ${(second.seconds / first.seconds).toFixed(2)}× as fast as ${second.name}` : "";
  const rivals = choices.slice(1).filter(rival => isUndecided(first, rival)).map(({ name }) => name);
  const doubt = rivals.length ? ` Its lead over ${listNames(rivals)} is not significant.` : "";
  const best = choices.reduce((least, choice) => (choice.loss.value ?? Infinity) < least.loss.value ? choice : least, first);
  const cost = first.loss.value === null ? "" : ` Its final loss is ${first.loss.text}, ${best === first ? "the lowest" : `against ${best.loss.text} for ${best.method ?? best.name}`}.`;
  return [make("b", {}, first.name), ` is fastest ${where}: ${time} to ${goal}${lead}.`, doubt, cost, why];
}

function tabulateChoices(choices, link) {
  const times = choices.map(({ seconds }) => seconds).filter(isFinite), [size, unit] = chooseUnit(SECONDS, Math.max(...times));
  const digits = Math.max(0, 2 - Math.floor(Math.log10(Math.min(...times) / size)));
  const cell = (value, text) => make("td", { "data-value": value }, isNaN(value) ? "–" : text);
  return choices.map(choice => {
    const { name, seconds, loss } = choice, shares = choice.read ? splitStep(choice, link) : {};
    return make("tr", { "data-name": name }, make("td", { class: "text" }, name),
      cell(seconds, isFinite(seconds) ? `${(seconds / size).toFixed(digits)} ${unit}` : "not reached"), cell(loss.value ?? Infinity, loss.text),
      ...["compute", "transfer", "waiting"].map(part => cell(shares[part], `${shares[part]}%`)));
  });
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
  const { drawnRates, drawnLatencies, accuracy } = data.links, regions = new Map();
  const x = spaceByLog(drawnRates, 90), y = spaceByLog(drawnLatencies, 60);
  const middles = edges => edges.slice(1).map((edge, at) => Math.sqrt(edge * edges[at]));
  const links = middles(y).map(latency => middles(x).map(rate => [rate, latency]));
  const names = links.map(row => row.map(own => {
    const leaders = findAt(own), winner = leaders?.length === 1 && leaders[0];
    const name = winner ? winner.name : !leaders ? "not interpolated" : leaders.length ? `lead below ${percent(accuracy)}` : "not reached";
    regions.set(name, winner ? winner.read ? data.targets.styles[name].color : "#bbbbbb" : leaders ? "#ffffff" : "#443322");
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
