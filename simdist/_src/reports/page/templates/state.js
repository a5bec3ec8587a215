// The reader's choices. Controls and the address change them only through `update`, and every view is drawn from them.

const state = {};
// by key: `show` writes a value into its control, and `format` and `parse` convert it to and from the address
const controls = new Map();
const views = [];

// applies `changes`, and draws the page; the first drawing leaves the address as it is
function update(changes, isFirst = false) {
  Object.assign(state, changes);
  controls.forEach((control, key) => (isFirst || key in changes) && control.show(state[key]));
  const encode = text => encodeURIComponent(text).replaceAll("%2F", "/");
  const address = [...controls].map(([key, control]) => `${key}=${encode(control.format(state[key]))}`).join("&");
  if (!isFirst) history.replaceState(null, "", `#${address}`);
  views.forEach(draw => draw());
}

// returns the valid choices of an address such as report.html#bandwidth=1Gbit/s&latency=30ms&target=2.3
function readAddress() {
  const given = [...new URLSearchParams(location.hash.slice(1))].filter(([key]) => controls.has(key));
  return Object.fromEntries(given.map(([key, text]) => [key, controls.get(key).parse(text)]).filter(([, value]) => value >= 0));
}

// keeps the index of one of `texts` under `key`
function addOptions(key, texts, start, show) {
  const compact = texts.map(text => text.replaceAll(" ", ""));
  state[key] = start;
  if (texts.length > 1) controls.set(key, { show, format: at => compact[at], parse: text => compact.indexOf(text.replaceAll(" ", "")) });
  return texts.length > 1;
}

function addSlider(box, key, words, texts, start) {
  const input = make("input", { type: "range", min: 0, max: texts.length - 1, "aria-label": words, oninput: () => update({ [key]: +input.value }) });
  const output = make("output"), show = at => { input.value = at; input.ariaValueText = output.textContent = texts[at]; };
  if (addOptions(key, texts, start, show)) box.append(make("label", { class: "slider" }, words, input, output));
  return input;
}

// `complete` adds the changes that follow from a selection
function addMenu(box, key, words, texts, complete = changes => changes) {
  const label = choice(words, texts, ({ target }) => update(complete({ [key]: +target.value })));
  label.className = `select ${key}`;
  if (addOptions(key, texts, 0, at => { label.lastChild.value = at; })) box.append(label);
  return label;
}

// adds a field for a number between `low` and `high`; other text changes nothing, and shows what is `expected`
function addField(box, key, words, symbol, parse, [low, high], start, expected) {
  const unit = parse("1"), count = value => +(value / unit).toPrecision(12);
  const check = text => parse(text) >= low && parse(text) <= high ? parse(text) : NaN;
  const input = make("input", { type: "text", autocomplete: "off", autocapitalize: "off", spellcheck: false, oninput() {
    const value = check(input.value);
    mark(isNaN(value));
    if (!isNaN(value)) update({ [key]: value });
  } });
  const message = make("p", { class: "problem", role: "alert", hidden: "" }, expected);
  const mark = isInvalid => { input.ariaInvalid = isInvalid; message.hidden = !isInvalid; };
  box.append(make("label", { class: "typed" }, `${words} (${symbol}) `, input));
  find("problems").append(message);
  state[key] = start;
  controls.set(key, { parse: check, format: value => count(value) + symbol, show(value) {
    if (check(input.value) !== value) input.value = value >= 0 ? count(value) : "";
    mark(false);
  } });
  return input;
}
