// Keeps parts of a page up to date, and adds the reader's colours, time zone and keyboard keys. Links and forms work
// without this script.
'use strict';

const root = document.documentElement;
const prefersDark = matchMedia('(prefers-color-scheme: dark)');
const applyTheme = () => { if (!('chosen' in root.dataset)) root.dataset.theme = prefersDark.matches ? 'dark' : 'light'; };
prefersDark.addEventListener('change', applyTheme);
applyTheme();
// Use the variant of English that the browser prefers: `en-GB` shows 19:54, `en-US` 07:54 PM.
root.lang = navigator.languages.find((language) => language.startsWith(`${root.lang}-`)) ?? root.lang;

/** Shows times of the server in the reader's time zone. The tooltip keeps UTC. */
function localizeTimes(container) {
  const now = new Date();
  for (const time of container.querySelectorAll('time[datetime]:not([data-local])')) {
    const date = new Date(time.dateTime), { of: kind } = time.dataset;
    /** @type {Intl.DateTimeFormatOptions} */
    const day = { month: 'short', day: 'numeric', year: date.getFullYear() === now.getFullYear() ? undefined : 'numeric' };
    /** @type {Intl.DateTimeFormatOptions} */
    const clock = { hour: '2-digit', minute: '2-digit', second: kind === 'log' ? '2-digit' : undefined };
    // On the axis of a chart there is room for either the day or the time.
    const isToday = time.closest('svg') || date.toDateString() === now.toDateString();
    time.textContent = date.toLocaleString(root.lang, kind === 'days' ? day : isToday ? clock : { ...day, ...clock });
    time.dataset.local = '';
  }
}

/** Whether the reader is using this part, which must then not be replaced. */
function inUse(part) {
  const selection = getSelection();
  const hasSelection = selection && !selection.isCollapsed && part.contains(selection.anchorNode);
  return hasSelection || part.contains(document.activeElement) || part.querySelector('dialog[open], details[open].menu');
}

/** Whether the page has text that the reader has entered and not sent. */
const hasUnsentInput = () => [.../** @type {NodeListOf<HTMLInputElement>} */ (document.querySelectorAll('form[method="post"] :is(input:not([type="hidden"]), textarea)'))]
  .some((field) => field.value !== field.defaultValue);

/** Shows that the server does not answer (`lost`) or that the session has ended (`out`). An open dialog covers the page, so the note moves into it. */
function showState(state) {
  document.body.dataset.state = state;
  const note = document.querySelector(`.when-${state || 'none'}`), dialog = document.querySelector('dialog[open]');
  if (note && dialog && !dialog.contains(note)) dialog.prepend(note);
}

/** Tags of the parts that are shown, by the name of the part. */
const etags = new Map();
let failures = 0;

/** Requests all parts at once. Those that have changed arrive as `<template>`s. Returns the state for `showState`. */
async function refresh() {
  const elements = /** @type {HTMLElement[]} */ ([...document.querySelectorAll('[data-live]')]);
  const parts = new Map(elements.map((part) => [part.dataset.live, part]));
  const url = new URL(location.href);
  url.searchParams.set('parts', [...parts].filter(([, part]) => !inUse(part)).map(([name]) => name).join());
  // While the server is down, its port may still accept connections, but no request is answered.
  const signal = AbortSignal.timeout(3000);
  const response = await fetch(url, { signal, cache: 'no-store', headers: { 'If-None-Match': [...etags.values()].join(', ') } });
  if (response.status === 401 && hasUnsentInput()) return 'out';
  // The node has answered with its page about an outage.
  if (response.headers.has('wk-outage') && !hasUnsentInput()) location.reload();
  // Status 205: the rest of the page is outdated too.
  if (response.status === 401 || response.status === 205) location.reload();
  if ([205, 304, 401].includes(response.status)) return '';
  if (!response.ok) throw new Error(String(response.status));
  const changed = new DOMParser().parseFromString(await response.text(), 'text/html').querySelectorAll('template');
  for (const { content, dataset } of changed) {
    const part = parts.get(dataset.part);
    if (!part || inUse(part)) continue;
    etags.set(dataset.part, `"${dataset.tag}"`);
    part.replaceChildren(content);
    localizeTimes(part);
  }
  return '';
}

async function poll() {
  if (document.visibilityState === 'visible') {
    const state = await refresh().catch(() => null);
    failures = state === null ? failures + 1 : 0;
    showState(state ?? (failures >= 3 ? 'lost' : ''));
  }
  setTimeout(poll, 2000);
}

/** Fetches the token that forms must carry now. If there is none, returns the state `out` or `lost`. */
async function fetchCsrfToken() {
  const signal = AbortSignal.timeout(5000);
  const response = await fetch('/web/session?parts=', { signal, cache: 'no-store' }).catch(() => null);
  if (response?.ok) return { csrfToken: await response.text() };
  return { state: response?.status === 401 ? 'out' : 'lost' };
}

/** Sends a form only once: a second click would repeat the action. If the server cannot accept it now, the form keeps its text. */
async function submitOnce(event) {
  const form = event.target, token = form.querySelector('input[name="form"]');
  if (form.method !== 'post' || !token) return;
  if (form.dataset.sent === 'now') {
    form.dataset.sent = '';
    return;
  }
  event.preventDefault();
  if ('sent' in form.dataset) return;
  form.dataset.sent = '';
  // The longest action takes 15 s. After that, the form can be sent again from this page.
  const timer = setTimeout(() => { delete form.dataset.sent; }, 20_000);
  const { csrfToken: freshToken, state } = await fetchCsrfToken();
  if (state) {
    clearTimeout(timer);
    delete form.dataset.sent;
    return showState(state);
  }
  token.value = freshToken;
  form.dataset.sent = 'now';
  form.requestSubmit(event.submitter);
}

function onKeyDown(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches('input, textarea, select')) return;
  if (event.key === '/') {
    event.preventDefault();
    /** @type {HTMLInputElement | null} */ (document.querySelector('[role="search"] input'))?.focus();
  }
  const rows = /** @type {HTMLAnchorElement[]} */ ([...document.querySelectorAll('[data-rows] a[href]')]);
  const index = rows.findIndex((row) => row === document.activeElement);
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (index >= 0 && step) {
    event.preventDefault();
    rows[(index + step + rows.length) % rows.length].focus();
  }
}

document.addEventListener('DOMContentLoaded', () => {
  localizeTimes(document);
  const zoneFields = /** @type {NodeListOf<HTMLInputElement>} */ (document.querySelectorAll('input[data-zone]'));
  for (const field of zoneFields) field.value = String(new Date().getTimezoneOffset());
  for (const dialog of document.querySelectorAll('dialog')) {
    if (!dialog.open) continue;
    dialog.close();
    dialog.showModal();
    const cancel = /** @type {HTMLAnchorElement | null} */ (dialog.querySelector('a.cancel'));
    // Replace the address, so that the back button does not open the dialog again.
    const close = (event) => { event.preventDefault(); location.replace(cancel.href); };
    if (!cancel) continue;
    cancel.addEventListener('click', close);
    dialog.addEventListener('cancel', close);
  }
  // A message with a link stays until the reader leaves the page.
  setTimeout(() => document.querySelector('.toasts:not(:has(a))')?.replaceChildren(), 8000);
  if (document.querySelector('[data-live]')) setTimeout(poll, 2000);
  document.addEventListener('contentchange', () => localizeTimes(document));
  document.addEventListener('keydown', onKeyDown);
  document.addEventListener('submit', submitOnce);
});
