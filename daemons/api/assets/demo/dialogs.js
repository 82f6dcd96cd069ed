// The two dialogs: sample code that connects as Ann, and a QR code that opens the demo as Ben on a phone.

/** @type {(selector: string) => any} */
const $ = (selector) => document.querySelector(selector);
/** @type {(selector: string) => any[]} */
const $$ = (selector) => [...document.querySelectorAll(selector)];

/** A program that is Ann, for a browser or Node.js 26. `address`: of the gateway. */
export const sampleCode = ({ address, session, key }) => `\
const im = new WebSocket('${address}');
const request = (id, method, params) => im.send(JSON.stringify({ jsonrpc: '2.0', id, method, params }));
const text = (base64) => new TextDecoder().decode(Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)));
im.onopen = () => request('1', 'connect', { uid: 'demo-ann-${session}', token: '${key}', deviceId: 'my-app', deviceFlag: 1, clientTimestamp: Date.now() });
im.onmessage = ({ data }) => {
  const { id, method, params } = JSON.parse(data);
  if (id === '1') request('2', 'send', { channelId: 'demo-ben-${session}', channelType: 1, clientMsgNo: String(Date.now()), payload: { type: 1, content: 'Hello from my app' } });
  if (method === 'recv') request(undefined, 'recvack', { messageId: params.messageId, messageSeq: params.messageSeq });
  if (method === 'recv') console.log(params.fromUid, text(params.payload));
};`;

/** The session and user that the URL of a QR code names, if the page was opened by one. */
export function sessionFromUrl() {
  const [, who, key] = /^#(ann|ben)\.([\w.]+)$/.exec(location.hash) ?? [];
  // Keep the key out of the address bar.
  if (who) history.replaceState(null, '', location.pathname);
  return who && { session: key.split('.')[0], key, only: who };
}

/** Fills the two dialogs when they are opened. */
export function initDialogs(session, backend) {
  const code = $('#app pre'), qrCode = $('#phone img');
  for (const button of $$('[data-open]')) {
    button.onclick = () => {
      code.textContent = sampleCode(session);
      // A phone cannot reach localhost.
      const isLoopback = /^(localhost|127\.|\[::1\])/.test(location.hostname);
      $('#phone .note').hidden = !isLoopback;
      $('#phone .far').hidden = qrCode.hidden = isLoopback;
      if (!isLoopback && button.dataset.open === 'phone') qrCode.src = backend.url('phone', { who: 'ben', key: session.key });
      $(`#${button.dataset.open}`).showModal();
      button.classList.add('done');
    };
  }
  for (const button of $$('[data-close]')) button.onclick = () => button.closest('dialog').close();
  // `navigator.clipboard` needs TLS.
  $('#app .main').onclick = () => { getSelection().selectAllChildren(code); document.execCommand('copy'); };
}
