// Operators: made, changed and removed in the pages, each for a task.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { Node, PASSWORDS, closeBrowser, checkAllLayouts, until, visit } from './browser.mjs';

/** @type {Node} */
let node;
before(async () => { node = await Node.start(); });
after(async () => { await closeBrowser(); await node?.stop(); });

/** An open page may hear that its session has ended before it is looked at. */
const SESSION_ENDED = /401/;
const listItem = (page, name) => page.getByRole('listitem').filter({ hasText: name });
/** Whom a session belongs to; empty: it has ended. */
const sessionOwner = async (page) => {
  // A page whose session has ended may be loading itself again.
  await until(() => page.goto(`http://${node.manager}/web/operators`), 'the page of operators');
  return await page.locator('#main').count() ? page.locator('.side-foot').innerText() : '';
};

test('an operator can be created, changed and removed, which ends their sessions', async (t) => {
  const admin = await visit(t, node, '/web/operators', { script: false });
  await admin.getByRole('link', { name: 'New operator…' }).click();
  const dialog = admin.getByRole('dialog');
  await dialog.getByLabel('Name').fill('guest');
  await dialog.getByLabel('Password').fill('password of ben');
  await dialog.getByRole('button', { name: 'Create' }).click();
  await admin.getByText('guest already exists').waitFor();
  // The question is open still.
  await dialog.getByLabel('Name').fill('ben');
  await dialog.getByLabel('Password').fill('password of ben');
  assert.ok(await dialog.getByLabel('Manage users').isChecked());
  await dialog.getByLabel('Read message texts').uncheck();
  await dialog.getByRole('button', { name: 'Create' }).click();
  await admin.getByText('ben may sign in now.').waitFor();
  assert.match(await listItem(admin, 'ben').innerText(), /users; no message texts\s+created by ann/);

  Object.assign(PASSWORDS, { ben: 'password of ben' });
  const ben = await visit(t, node, '/web/users/eve', { as: 'ben', expectedErrors: SESSION_ENDED });
  await ben.getByRole('link', { name: 'Ban…' }).waitFor();
  await ben.goto(`http://${node.manager}/web/processes/api%400`);
  assert.equal(await ben.getByRole('link', { name: 'Restart…' }).count(), 0);
  assert.match(await sessionOwner(ben), /ben/);
  assert.equal(await ben.getByRole('link', { name: 'New operator…' }).count(), 0);

  await listItem(admin, 'ben').getByRole('link', { name: 'Change…' }).click();
  await dialog.getByLabel('Manage users').uncheck();
  await dialog.getByLabel('Manage the node').check();
  await dialog.getByRole('button', { name: 'Change' }).click();
  await admin.getByText('ben was changed.').waitFor();
  assert.equal(await sessionOwner(ben), '');
  const newSession = await visit(t, node, '/web/processes/api%400', { as: 'ben', expectedErrors: SESSION_ENDED });
  await newSession.getByRole('link', { name: 'Restart…' }).waitFor();

  await listItem(admin, 'ben').getByRole('link', { name: 'Remove…' }).click();
  await dialog.getByRole('button', { name: 'Remove' }).click();
  await admin.getByText('ben was removed.').waitFor();
  assert.equal(await sessionOwner(newSession), '');
  await admin.goto(`http://${node.manager}/web/ledger?q=ben`);
  for (const what of ['created operator ben', 'changed operator ben', 'removed operator ben']) await admin.getByRole('row').filter({ hasText: what }).waitFor();
});

test('changing your password ends only your other sessions', async (t) => {
  const admin = await visit(t, node, '/web/operators?ask=new&may=node');
  await admin.getByLabel('Name').fill('cleo');
  await admin.getByLabel('Password').fill('first password');
  await admin.getByRole('button', { name: 'Create' }).click();
  await admin.getByText('cleo may sign in now.').waitFor();
  Object.assign(PASSWORDS, { cleo: 'first password' });
  const other = await visit(t, node, '/web/operators', { as: 'cleo', expectedErrors: SESSION_ENDED });
  const page = await visit(t, node, '/web/operators', { as: 'cleo' });
  const change = async (old) => {
    await page.getByRole('link', { name: 'Change password…' }).click();
    await page.getByLabel('Current password').fill(old);
    await page.getByLabel('New password, at least').fill('second password');
    await page.getByRole('button', { name: 'Change' }).click();
  };
  await change('wrong');
  await page.getByText('the current password is wrong').waitFor();
  await page.keyboard.press('Escape');
  await page.waitForURL(/operators$/);
  await change('first password');
  await page.getByText('Your password was changed.').waitFor();
  assert.match(await sessionOwner(page), /cleo/);
  assert.equal(await sessionOwner(other), '');
  Object.assign(PASSWORDS, { cleo: 'second password' });
  await visit(t, node, '/web/', { as: 'cleo' });
  // What stands in the configuration is changed there.
  assert.equal(await listItem(admin, 'guest').getByRole('link').count(), 0);
});

test('the page is accessible in all layouts', async (t) => {
  for (const path of ['/web/operators', '/web/operators?ask=new&may=people']) await checkAllLayouts(t, node, path);
});
