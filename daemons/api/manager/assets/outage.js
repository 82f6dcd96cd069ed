// Keeps the page about an outage up to date, and leaves it when the manager works again. Unlike a reload, this keeps
// a typed password, and continues while the node is down.
'use strict';

let shownOutageHtml = '';

async function pollOutage() {
  // All pages show the outage. This one has no side effects afterwards. A node waits up to 12 s for a failover.
  const response = await fetch('/web/login', { signal: AbortSignal.timeout(20_000), cache: 'no-store' });
  if (response.ok) {
    // A reload could repeat a form.
    location.replace(document.body.dataset.returnTo ?? '/web/');
    return;
  }
  const page = new DOMParser().parseFromString(await response.text(), 'text/html');
  const state = page.querySelector('#outage');
  if (!state) throw new Error(String(response.status));
  if (state.innerHTML === shownOutageHtml) return;
  shownOutageHtml = state.innerHTML;
  document.querySelector('#outage')?.replaceWith(state);
  document.dispatchEvent(new Event('contentchange'));
  document.title = page.title;
}

function scheduleOutagePoll() {
  setTimeout(async () => {
    document.body.dataset.state = await pollOutage().then(() => '', () => 'lost');
    scheduleOutagePoll();
  }, 2000);
}

scheduleOutagePoll();
