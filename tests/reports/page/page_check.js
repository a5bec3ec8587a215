// Lists clipped or overlapping chart labels, hidden cells of the first table, and horizontal overflow of the page.
const over = (a, b) => a.left < b.right && b.left < a.right && a.top + 3 < b.bottom && b.top + 3 < a.bottom;

function findLayoutFaults() {
  const wrong = document.documentElement.scrollWidth > innerWidth ? ["the page scrolls sideways"] : [];
  for (const cell of document.querySelectorAll(":is(#headline, #link) :is(th, td)")) {
    if (cell.getBoundingClientRect().right > innerWidth || cell.scrollWidth > cell.clientWidth + 1) wrong.push(`hidden: ${cell.textContent}`);
  }
  const texts = [...document.querySelectorAll(".drawn svg text:not(:empty)")].map(each => [each, each.getBoundingClientRect()]);
  for (const [at, [one, place]] of texts.entries()) {
    const svg = one.closest("svg").getBoundingClientRect();
    if (place.left < svg.left - 1 || place.right > svg.right + 1 || place.bottom > svg.bottom + 1) {
      wrong.push(`cut: ${one.textContent}`);
    }
    const under = texts.slice(at + 1).find(([, other]) => over(place, other));
    if (under) wrong.push(`${one.textContent} is on ${under[0].textContent}`);
  }
  return wrong;
}
