// The rule of verdict.py and the ranges of race.py, for the links and pairs that only the page's reader chooses.
// A race has `rates`, `choices`, the `margin` between two of them, and the `blur` of its times at a bandwidth. A choice
// gives its `seconds` at a bandwidth, which are infinite if it misses the target, and the `least` that they may be.

// returns the entries that none beats, the best first, given each one's `value` and `least`
function findUnbeaten(entries, margin) {
  const beats = (one, other) => one !== other && other.least - one.value > margin(one.name, other.name);
  return entries.filter(entry => entry.least < Infinity && !entries.some(rival => beats(rival, entry))).sort((one, other) => one.value - other.value || 0);
}

// returns the verdict at a bandwidth, or null if a time is unknown there
function decideAt(race, rate) {
  const { choices } = race, blur = race.blur(rate), margin = (one, other) => Math.max(blur, race.margin(one, other));
  const entries = choices.map(choice => ({ choice, name: choice.name, value: Math.log(choice.seconds(rate)), least: Math.log(choice.least(rate)) }));
  if (entries.some(({ value, least }) => isNaN(value) || isNaN(least))) return null;
  const unbeaten = findUnbeaten(entries, margin), timed = entries.filter(({ value }) => value < Infinity);
  const regret = name => Math.max(0, ...timed.filter(rival => rival.name !== name).map(rival => byName[name].value - rival.least + margin(name, rival.name)));
  const byName = Object.fromEntries(entries.map(entry => [entry.name, entry]));
  const leaders = unbeaten.filter(({ value }) => value < Infinity), undecided = unbeaten.filter(({ value }) => value === Infinity);
  return { rate, margin, byName, leaders, undecided, regret, order: [...entries].sort((one, other) => +(one.value - other.value).toFixed(9) || 0) };
}

// whether the ratio of two entries' times is only a bound
const isBound = (one, other) => one.choice.bounded.includes(other.name);

const selectChoices = (race, isKept) => ({ ...race, choices: race.choices.filter(isKept) });

function formatTieCost(regret) {
  const excess = Math.expm1(regret);
  return `at most ${excess < 1 ? `${Math.ceil(100 * excess)}%` : `${(Math.ceil(10 * excess) / 10 + 1).toLocaleString("en")}×`} slower`;
}
const describeTieCost = (regret, count) => `${count === 2 ? "either" : "each"} is ${formatTieCost(regret)} than the best`;

// returns the ascending `rates`, and all bandwidths between them that have two significant digits
function listGrid(rates) {
  const grid = new Set(rates);
  for (let power = Math.floor(Math.log10(rates[0])) - 1; 10 ** power < rates.at(-1); power++) {
    for (let digits = 10; digits < 100; digits++) grid.add(+`${digits}e${power}`);
  }
  return [...grid].filter(rate => rate >= rates[0] && rate <= rates.at(-1)).sort((one, other) => one - other);
}

function describeCrossover({ rate, low, high }) {
  const fits = digits => +rate.toPrecision(digits) >= (low ?? 0) && +rate.toPrecision(digits) <= (high ?? Infinity) &&
    2 * 10 ** (Math.floor(Math.log10(rate)) - digits + 1) <= (high ?? Infinity) - (low ?? 0);
  const rounded = +rate.toPrecision([1, 2].find(fits) ?? 3), [unit] = chooseUnit(RATES, rounded), count = end => short(+(end / unit).toPrecision(3));
  return `${format(RATES, rounded)} (${!low ? `${count(high)} or less` : high ? `${count(low)} to ${count(high)}` : `${count(low)} or more`})`;
}

function findCrossovers(points) {
  return points.slice(1).flatMap((after, at) => {
    const before = points[at], [below, above] = [before, after].map(point => point?.order[0].name);
    if (!before || !after || below === above || isBound(before.order[0], after.order[0])) return [];
    const [start, end] = [before, after].map(({ byName }) => Math.exp(byName[below].value) - Math.exp(byName[above].value));
    const share = Math.min(1, Math.max(0, start / (start - end))), rate = 1 / ((1 - share) / before.rate + share / after.rate);
    const beats = (point, one, other) => point && point.byName[other].least - point.byName[one].value > point.margin(one, other);
    const isDecided = point => beats(point, below, above) || beats(point, above, below);
    const first = points.slice(0, at + 1).findLast(isDecided), last = points.slice(at + 1).find(isDecided);
    const found = { rate, below, above, low: beats(first, below, above) ? first.rate : null, high: beats(last, above, below) ? last.rate : null };
    return found.low || found.high ? [{ ...found, text: describeCrossover(found) }] : [];
  });
}

// divides the points where the leaders change, and joins ties that are too many to list
function listStretches(points) {
  const stretches = [], isTie = stretch => stretch?.names.size > 1;
  points.forEach((point, at) => {
    const names = new Set(point?.leaders.map(({ name }) => name)), last = stretches.at(-1);
    if (last?.names.size === names.size && [...names].every(name => last.names.has(name))) last.last = at;
    else stretches.push({ first: at, last: at, names });
  });
  for (let at = stretches.length - 2; at > 0; at--) {
    const [before, brief, after] = stretches.slice(at - 1, at + 2), isWithin = (one, other) => [...one.names].every(name => other.names.has(name));
    const interrupts = after && brief.names.size && isWithin(brief, before) && isWithin(before, after) && isWithin(after, before);
    if (interrupts && points[brief.last].rate / points[brief.first].rate < data.ranges.minWin) stretches.splice(at - 1, 3, { ...before, last: after.last });
  }
  const isAlone = ({ first, names }) => [...names].every(name => points[first].byName[name].choice.method);
  const canJoin = pair => pair.every(isTie) && isAlone(pair[0]) === isAlone(pair[1]);
  while (stretches.length > data.ranges.most) {
    const joins = stretches.slice(1).map((other, at) => ({ at, pair: [stretches[at], other] })).filter(({ pair }) => canJoin(pair)).map(({ at, pair }) => {
      const names = new Set(pair.flatMap(one => [...one.names]));
      return { at, names, width: Math.min(...pair.map(({ first, last }) => points[last].rate / points[first].rate)), changed: 2 * names.size - pair[0].names.size - pair[1].names.size };
    });
    const [join] = joins.sort((one, other) => one.width - other.width || one.changed - other.changed);
    if (!join) break;
    stretches.splice(join.at, 2, { first: stretches[join.at].first, last: stretches[join.at + 1].last, names: join.names });
  }
  return stretches;
}

// returns the `ranges`, each with its `choices` and its largest `lead` or `regret`, and all `crossovers`
function findRanges(race) {
  if (!race.choices.some(choice => !choice.isMissed)) return { ranges: [], crossovers: [] };
  const points = listGrid(race.rates).map(rate => decideAt(race, rate)), stretches = listStretches(points), crossovers = findCrossovers(points);
  const ranges = stretches.flatMap(({ first, last, names }, at) => {
    if (!names.size) return [];
    const own = points.slice(first, last + 1), mean = ({ name }) => average(own.map(({ byName }) => byName[name].value));
    const choices = race.choices.filter(({ name }) => names.has(name)).sort((one, other) => +(mean(one) - mean(other)).toFixed(9));
    const reach = names.size > 1 ? points.slice(first - (stretches[at - 1]?.names.size === 1), last + 2).filter(Boolean) : own;
    const lead = Math.max(...own.map(({ order: [best, next] }) => next && !isBound(best, next) ? Math.exp(next.value - best.value) : Infinity));
    const isJoined = own.some(({ leaders }) => leaders.length < names.size);
    return [{ low: reach[0].rate, high: reach.at(-1).rate, choices, lead, isJoined, regret: Math.max(...reach.flatMap(point => [...names].map(point.regret))) }];
  });
  const hasOnly = (range, ...names) => range?.choices.length === names.length && range.choices.every(({ name }) => names.includes(name));
  for (const end of crossovers) {
    const { rate, below, above } = end, skip = at => at + 1 + hasOnly(ranges[at + 1], below, above);
    const at = ranges.findIndex((range, at) => hasOnly(range, below) && hasOnly(ranges[skip(at)], above) &&
      range.high <= rate && rate <= ranges[skip(at)].low && ranges[skip(at)].low <= data.ranges.maxInterval * range.high);
    if (at >= 0) ranges.splice(at, skip(at) - at + 1, { ...ranges[at], high: rate, end }, { ...ranges[skip(at)], low: rate, start: end });
  }
  return { ranges, crossovers };
}

const describeEnd = ({ end, high }) => end?.text ?? format(RATES, high);
const describeSpan = range => range.low === range.high ? format(RATES, range.low) : `${range.start?.text.split(" (")[0] ?? format(RATES, range.low)} to ${describeEnd(range)}${range.isJoined ? " (some in part)" : ""}`;

// returns the crossovers below which methods beat `reference`, the highest first, as in break_evens.py
function findBreakEvens(race, reference) {
  const rivals = race.choices.filter(({ name, method, isMissed }) => reference && name !== reference && !method && !isMissed);
  const found = rivals.flatMap(rival => findRanges(selectChoices(race, ({ name }) => name === rival.name || name === reference)).crossovers.slice(-1));
  return found.filter(({ above, low }) => above === reference && low).sort((one, other) => other.rate - one.rate);
}
