// The page's address keeps its controls, as in report.html#bandwidth=1Gbit/s&latency=30ms&target=2.3.

// by key, the functions that give a control's value as text, and that set it from text; they are restored in this order
const addressed = new Map();

// keeps the choice of a slider or a menu, given the texts of its options
function keepChoice(key, input, texts) {
  const compact = texts.map(text => text.replaceAll(" ", ""));
  addressed.set(key, { get: () => compact[input.value], set(text) {
    if (compact.includes(text)) input.value = compact.indexOf(text);
    input.oninput?.();
  } });
}

// applies the address now and whenever it changes, and rewrites it after each input
function followAddress(announce) {
  const encode = text => encodeURIComponent(text).replaceAll("%2F", "/");
  function restore() {
    const given = new URLSearchParams(location.hash.slice(1));
    const known = [...addressed].filter(([key]) => given.has(key));
    known.forEach(([key, control]) => control.set(given.get(key)));
    if (known.length) announce();
  }
  restore();
  addEventListener("hashchange", restore);
  document.getElementById("sliders").addEventListener("input", () => {
    history.replaceState(null, "", `#${[...addressed].map(([key, control]) => `${key}=${encode(control.get())}`).join("&")}`);
  });
}
