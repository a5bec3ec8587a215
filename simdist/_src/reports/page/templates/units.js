// Numbers with units, as text.

const short = value => value >= 1000 ? Math.round(value).toLocaleString("en") : String(+value.toPrecision(3));
const BYTES = [[1e12, "TB"], [1e9, "GB"], [1e6, "MB"], [1e3, "kB"], [1, "B"]];
const SECONDS = [[3600, "h"], [1, "s"], [1e-3, "ms"], [1e-6, "µs"]];
const RATES = [[1e12, "Tbit/s"], [1e9, "Gbit/s"], [1e6, "Mbit/s"], [1e3, "kbit/s"], [1, "bit/s"]];
const chooseUnit = (units, value) => units.find(([size]) => value >= size) ?? units.at(-1);
const format = (units, value, [size, unit] = chooseUnit(units, value)) => `${short(value / size)} ${unit}`;
const formatFactor = factor => `${short(+factor.toPrecision(factor < 1.1 ? 3 : 2))}×`;
