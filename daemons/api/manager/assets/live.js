// Keeps parts of a page up to date, and adds the reader's colours, time zone and keyboard keys. Links and forms work
// without this script.
'use strict';

const root = document.documentElement;
const dark = matchMedia('(prefers-color-scheme: dark)');
const colours = () => { if (!('chosen' in root.dataset)) root.dataset.theme = dark.matches ? 'dark' : 'light'; };
dark.addEventListener('change', colours);
colours();
// Use the variant of English that the browser prefers: `en-GB` shows 19:54, `en-US` 07:54 PM.
root.lang = navigator.languages.find((one) => one.startsWith(`${root.lang}-`)) ?? root.lang;

/** Shows times of the server in the reader's time zone. The tooltip keeps UTC. */
function localTimes(within) {
  const now = new Date();
  for (const time of within.querySelectorAll('time[datetime]:not([data-local])')) {
    const at = new Date(time.dateTime), { of } = time.dataset;
    /** @type {Intl.DateTimeFormatOptions} */
    const day = { month: 'short', day: 'numeric', year: at.getFullYear() === now.getFullYear() ? undefined : 'numeric' };
    /** @type {Intl.DateTimeFormatOptions} */
    const clock = { hour: '2-digit', minute: '2-digit', second: of === 'log' ? '2-digit' : undefined };
    // On the axis of a chart there is room for either the day or the time.
    const isToday = time.closest('svg') || at.toDateString() === now.toDateString();
    time.textContent = at.toLocaleString(root.lang, of === 'days' ? day : isToday ? clock : { ...day, ...clock });
    time.dataset.local = '';
  }
}

/** Whether the reader is using this part, which must then not be replaced. */
function inUse(part) {
  const selection = getSelection();
  const selects = selection && !selection.isCollapsed && part.contains(selection.anchorNode);
  return selects || part.contains(document.activeElement) || part.querySelector('dialog[open], details[open].menu');
}

/** Whether the page has text that the reader has entered and not sent. */
const written = () => [.../** @type {NodeListOf<HTMLInputElement>} */ (document.querySelectorAll('form[method="post"] :is(input:not([type="hidden"]), textarea)'))]
  .some((field) => field.value !== field.defaultValue);

/** Shows that the server does not answer (`lost`) or that the session has ended (`out`). An open dialog covers the page, so the note moves into it. */
function tell(state) {
  document.body.dataset.state = state;
  const note = document.querySelector(`.when-${state || 'none'}`), question = document.querySelector('dialog[open]');
  if (note && question && !question.contains(note)) question.prepend(note);
}

/** Tags of the parts that are shown, by the name of the part. */
const known = new Map();
let failures = 0;

/** Requests all parts at once. Those that have changed arrive as `<template>`s. Returns the state for `tell`. */
async function refresh() {
  const all = /** @type {HTMLElement[]} */ ([...document.querySelectorAll('[data-live]')]);
  const parts = new Map(all.map((part) => [part.dataset.live, part]));
  const address = new URL(location.href);
  address.searchParams.set('parts', [...parts].filter(([, part]) => !inUse(part)).map(([name]) => name).join());
  // While the server is down, its port may still accept connections, but no request is answered.
  const signal = AbortSignal.timeout(3000);
  const answer = await fetch(address, { signal, cache: 'no-store', headers: { 'If-None-Match': [...known.values()].join(', ') } });
  if (answer.status === 401 && written()) return 'out';
  // Status 205: the rest of the page is outdated too.
  if (answer.status === 401 || answer.status === 205) location.reload();
  if ([205, 304, 401].includes(answer.status)) return '';
  if (!answer.ok) throw new Error(String(answer.status));
  const changed = new DOMParser().parseFromString(await answer.text(), 'text/html').querySelectorAll('template');
  for (const { content, dataset } of changed) {
    const part = parts.get(dataset.part);
    if (!part || inUse(part)) continue;
    known.set(dataset.part, `"${dataset.tag}"`);
    part.replaceChildren(content);
    localTimes(part);
  }
  return '';
}

async function live() {
  if (document.visibilityState === 'visible') {
    const state = await refresh().catch(() => null);
    failures = state === null ? failures + 1 : 0;
    tell(state ?? (failures >= 3 ? 'lost' : ''));
  }
  setTimeout(live, 2000);
}

/** Fetches the token that forms must carry now. If there is none, returns the state `out` or `lost`. */
async function pass() {
  const signal = AbortSignal.timeout(5000);
  const answer = await fetch('/web/session?parts=', { signal, cache: 'no-store' }).catch(() => null);
  if (answer?.ok) return { form: await answer.text() };
  return { state: answer?.status === 401 ? 'out' : 'lost' };
}

/** Sends a form only once: a second click would repeat the order. If the server cannot accept it now, the form keeps its text. */
async function once(event) {
  const form = event.target, token = form.querySelector('input[name="form"]');
  if (form.method !== 'post' || !token) return;
  if (form.dataset.sent === 'now') {
    form.dataset.sent = '';
    return;
  }
  event.preventDefault();
  if ('sent' in form.dataset) return;
  form.dataset.sent = '';
  // The longest order takes 15 s. After that, the form can be sent again from this page.
  const timer = setTimeout(() => { delete form.dataset.sent; }, 20_000);
  const { form: now, state } = await pass();
  if (state) {
    clearTimeout(timer);
    delete form.dataset.sent;
    return tell(state);
  }
  token.value = now;
  form.dataset.sent = 'now';
  form.requestSubmit(event.submitter);
}

function keys(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches('input, textarea, select')) return;
  if (event.key === '/') {
    event.preventDefault();
    /** @type {HTMLInputElement | null} */ (document.querySelector('[role="search"] input'))?.focus();
  }
  const rows = /** @type {HTMLAnchorElement[]} */ ([...document.querySelectorAll('[data-rows] a[href]')]);
  const at = rows.findIndex((row) => row === document.activeElement);
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (at >= 0 && step) {
    event.preventDefault();
    rows[(at + step + rows.length) % rows.length].focus();
  }
}

document.addEventListener('DOMContentLoaded', () => {
  localTimes(document);
  const zones = /** @type {NodeListOf<HTMLInputElement>} */ (document.querySelectorAll('input[data-zone]'));
  for (const field of zones) field.value = String(new Date().getTimezoneOffset());
  for (const dialog of document.querySelectorAll('dialog')) {
    if (!dialog.open) continue;
    dialog.close();
    dialog.showModal();
    const cancel = /** @type {HTMLAnchorElement | null} */ (dialog.querySelector('a.cancel'));
    // Replace the address, so that the back button does not open the question again.
    const close = (event) => { event.preventDefault(); location.replace(cancel.href); };
    if (!cancel) continue;
    cancel.addEventListener('click', close);
    dialog.addEventListener('cancel', close);
  }
  // A message with a link stays until the reader leaves the page.
  setTimeout(() => document.querySelector('.toasts:not(:has(a))')?.replaceChildren(), 8000);
  if (document.querySelector('[data-live]')) setTimeout(live, 2000);
  document.addEventListener('keydown', keys);
  document.addEventListener('submit', once);
});
