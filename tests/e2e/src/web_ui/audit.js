// A function body that returns the page's layout, accessibility and escaping faults.

const faults = [];
const visible = (selector) => [...document.querySelectorAll(selector)].filter((element) => element.checkVisibility());
const report = (element, fault) => faults.push(`${fault}: ${element.outerHTML.slice(0, 200)}`);

const width = document.documentElement.clientWidth;
if (document.documentElement.scrollWidth > width) faults.push(`the page is ${document.documentElement.scrollWidth} px wide, in a window of ${width}`);
for (const box of visible('.card, .banner, #login, dialog, dialog .body')) {
  if (box.scrollWidth > box.clientWidth + 1 || box.getBoundingClientRect().right > width) report(box, 'too wide');
}

for (const control of visible('a, button, input, select, textarea, progress, [role]:not([role=alert], [role=status])')) {
  const name = control.ariaLabel || control.getAttribute('aria-labelledby') || control.labels?.[0]?.innerText || control.innerText;
  if (!name?.trim()) report(control, 'no name');
}
for (const state of visible('.state, .status')) {
  if (!state.querySelector('.mark') || !state.innerText.trim()) report(state, 'conveyed by colour only');
}

const leak = document.body.innerText.match(/.*(\bundefined\b|\bNaN\b|\bInfinity\b|\[object ).*/);
if (leak) faults.push(`a raw JavaScript value is shown: ${leak[0]}`);
for (const element of document.querySelectorAll('main img:not([src="icon.svg"]), dialog img, body script, a[href^="javascript"]')) {
  report(element, 'a name was interpreted as markup');
}

for (const element of visible(':is(.note, .tasks, .findings) code')) {
  if (/^plinth (pool|volume|snapshot|host|mirror) /.test(element.innerText)) report(element, 'a routine task ends in a command');
}

// WCAG 2.2, 1.4.3. A canvas converts any colour notation to RGB.
const canvas = new OffscreenCanvas(1, 1).getContext('2d', { willReadFrequently: true });
const luminances = new Map();
function luminance(colour) {
  if (!luminances.has(colour)) {
    canvas.fillStyle = colour;
    canvas.fillRect(0, 0, 1, 1);
    const linear = [...canvas.getImageData(0, 0, 1, 1).data].map((byte) => byte / 255).map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4));
    luminances.set(colour, 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]);
  }
  return luminances.get(colour);
}
function background(element) {
  const colour = getComputedStyle(element).backgroundColor;
  return colour === 'rgba(0, 0, 0, 0)' ? background(element.parentElement) : colour;
}
for (const element of visible('body *')) {
  if (![...element.childNodes].some((node) => node instanceof Text && node.data.trim())) continue;
  const [a, b] = [getComputedStyle(element).color, background(element)].map((colour) => luminance(colour) + 0.05);
  if (Math.max(a / b, b / a) < 4.5) report(element, 'too little contrast');
}
return faults.slice(0, 10);
