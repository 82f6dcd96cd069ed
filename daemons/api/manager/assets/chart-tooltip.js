// Shows the value of a curve at the pointer.
'use strict';

/** Returns the curve below the pointer. A chart can have several, one above the other. */
function curveAt(plot, y) {
  const inner = [...plot.querySelectorAll('svg[data-values]')].find(({ y: top, height }) => y >= top.baseVal.value && y < top.baseVal.value + height.baseVal.value);
  return inner ?? ('values' in plot.dataset ? plot : null);
}

/** Returns a text like `Clients connected: 64 · 21:10`. Empty: the value is unknown. */
function valueAt(plot, x, y) {
  const box = plot.getBoundingClientRect(), curve = curveAt(plot, y - box.top);
  if (!curve) return '';
  const values = curve.dataset.values.split('|'), last = Math.max(values.length - 1, 1), index = Math.round((x - box.left) / box.width * last);
  const from = Number(plot.dataset.from), to = Number(plot.dataset.to), clock = /** @type {const} */ ({ hour: '2-digit', minute: '2-digit' });
  const time = new Date(from + (to - from) * index / last).toLocaleString(document.documentElement.lang, to - from > 86_400_000 ? { weekday: 'short', ...clock } : clock);
  return values[index] ? `${curve.dataset.name}: ${values[index]} · ${time}` : '';
}

addEventListener('DOMContentLoaded', () => {
  const tip = document.createElement('p');
  Object.assign(tip, { className: 'tip', hidden: true });
  tip.setAttribute('aria-hidden', 'true');
  document.body.append(tip);
  const show = (event) => {
    const plot = event.target.closest?.('.plot[data-from]');
    tip.textContent = plot ? valueAt(plot, event.clientX, event.clientY) : '';
    tip.hidden = !tip.textContent;
    // Place the text beside the pointer, but inside the window.
    tip.style.left = `${Math.min(event.clientX + 12, innerWidth - tip.offsetWidth - 8)}px`;
    tip.style.top = `${Math.max(event.clientY - 32, 8)}px`;
  };
  for (const name of ['pointermove', 'pointerdown']) document.addEventListener(name, show);
  document.documentElement.addEventListener('pointerleave', () => { tip.hidden = true; });
  document.addEventListener('scroll', () => { tip.hidden = true; }, { passive: true });
});
