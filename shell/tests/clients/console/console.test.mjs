import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, before, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { base64, cluster, launch, open, picture, shows } from './cluster.mjs';

const PHONE = { viewport: { width: 360, height: 700 }, colorScheme: 'dark' };
const TABS = ['Overview', 'Keys', 'Space', 'Watchers', 'Leases', 'Requests', 'Users'];
/** Keys and base64 values that kube-apiserver 1.34 has stored. */
const OBJECTS = JSON.parse(readFileSync(new URL('objects.json', import.meta.url)));

let browser;
before(async () => { browser = await launch(); });
after(() => browser.close());

const follow = (page, name) => page.getByRole('link', { name, exact: true }).first().click();
const row = (page, text) => page.locator('tr:not(.u-series)').filter({ hasText: text }).first().innerText();

/** Keys, a watcher, a lock with a queue and an expensive range, through several members. */
async function populate([first, second = first]) {
  for (const [kind, count, bytes] of [['pods', 300, 3000], ['events', 600, 900], ['secrets', 40, 500]]) {
    const put = (_, number) => ({ key: base64(`/registry/${kind}/default/${kind}-${number}`), value: base64('v'.repeat(bytes)) });
    await first.call('batch/put', { puts: Array.from({ length: count }, put) });
  }
  for (const ID of [0xa1, 0xb2]) await second.call('lease/grant', { ID, TTL: 600 });
  await first.put('/service/db/leader', 'db-1');
  await second.put('/service/db/leader', 'db-2', 0xa1);
  await first.call('lock/lock', { name: base64('/locks/backup'), lease: 0xa1 });
  second.open('lock/lock', { name: base64('/locks/backup'), lease: 0xb2 }).catch(() => {});
  const watch = await second.open('watch', { create_request: { key: base64('/registry/pods/'), range_end: base64('/registry/pods0') } });
  watch.text().catch(() => {});
  await first.call('kv/range', { key: base64('/registry/'), range_end: base64('/registry0') });
}

test('the first screen says what is wrong, and follows the cluster as it fails', async (t) => {
  const members = await cluster(t, { size: 3 });
  await populate(members);
  const page = await open(t, browser, members[0]);
  await shows(page, 'Nothing is wrong.', /^leader$/, 'm3');
  await members[0].call('admin/quotas', { prefixes: [{ prefix: base64('/registry/events/'), bytes: 650_000 }] });
  await members[2].kill();
  await shows(page, 'The cluster works, but 2 problems need attention.', /m3 does not answer.*If one more fails/, 'etcdctl member remove', '/registry/events/ has');
  for (let left = process.env.METASTORE_TEST_PICTURES ? 100 : 0; left > 0; left -= 1) await sleep(20 * left).then(() => members[0].put('/load', 'v'.repeat(9000)).catch(() => {}));
  await shows(page, 'The last hour on m1', members[1].url);
  await picture(page, 'console-overview', true);
  await members[1].kill();
  await shows(page, 'Clients are failing.', 'reaches 1 of 3 voters', 'metastore force-new-cluster');
  await members[0].kill();
  await shows(page, /does not answer.*The data below is out of date/);
});

test('keys are a tree, with history, authors and who holds the lease', async (t) => {
  const members = await cluster(t, { size: 3, flags: ['--access-log=access'] });
  await populate(members);
  const page = await open(t, browser, members[2]);
  for (const name of ['Keys', '/registry/']) await follow(page, name);
  await shows(page, 'events/');
  assert.match(await row(page, 'pods/'), /300\s+9\d\d\.\d KiB\s+0 B/);
  for (const name of ['pods/', 'default/', 'Next page']) await follow(page, name);
  await shows(page, 'pods-99');
  for (const name of ['Keys', '/service/', 'db/', 'leader']) await follow(page, name);
  await shows(page, /It is attached to the lease a1 of 10 min. Held by 127.0.0.1:\d+ via m2/);
  assert.match(await row(page, 'db-1'), /via m1/);
  assert.match(await row(page, 'db-2'), /via m2/);
  assert.equal(await page.getByRole('button', { name: 'Delete' }).count(), 0, 'nothing can be changed');
  await picture(page, 'console-key', true);

  await follow(page, 'Watchers');
  await shows(page, 'Revisions behind');
  assert.match(await row(page, '/registry/pods/*'), /via m2\s+1\s+0/);
  await follow(page, 'Leases');
  await shows(page, 'Locks and elections');
  assert.match(await row(page, '/locks/backup/'), /a1 127.*\s+b2 127/);
  await follow(page, 'Requests');
  await shows(page, 'Slow and expensive');
  assert.match(await row(page, 'read /registry/*'), /via m1\s+Range.*\s940\s+1\.\d MiB/s);
});

test('space shows which prefix grows', async (t) => {
  const [member] = await cluster(t);
  await populate([member]);
  const page = await open(t, browser, member);
  const wanted = process.env.METASTORE_TEST_PICTURES ? 5 : 2;
  for (let number = 0; (await member.call('admin/space', {})).samples.length < wanted; number += 1) {
    await member.put(`/registry/events/default/new-${number}`, 'v'.repeat(9000));
    await sleep(250);
  }
  await sleep(1000);
  await member.put('/registry/events/default/last', 'v'.repeat(9000));
  await follow(page, 'Space');
  await page.getByRole('img', { name: 'The sizes of the largest prefixes' }).waitFor();
  assert.match(await row(page, '/registry/events/'), /\+\d/);
  assert.match(await row(page, '/registry/pods/'), /\s0 B$/);
  await picture(page, 'console-space');
});

test('with TLS and auth only root sees anything, also where --cors names other pages', async (t) => {
  const flags = ['--auto-tls', '--peer-auto-tls', '--cors=https://other.example:443'];
  const [member, other] = await cluster(t, { size: 2, scheme: 'https', flags });
  await member.put('secret', 'value');
  for (const name of ['root', 'app']) await member.call('auth/user/add', { name, password: `${name}-password` });
  await member.call('auth/user/grant', { user: 'root', role: 'root' });
  await member.call('auth/enable', {});
  const page = await open(t, browser, member);
  const logIn = async (name, password) => {
    await page.getByLabel('User').fill(name);
    await page.getByLabel('Password').fill(password);
    await page.keyboard.press('Enter');
  };
  await shows(page, 'This member is healthy.', 'needs a user with the role root');
  await logIn('root', 'wrong');
  await shows(page, 'invalid user ID or password');
  await logIn('app', 'app-password');
  await shows(page, 'This user does not have the role root.');
  await logIn('root', 'root-password');
  await shows(page, 'Nothing is wrong.');
  await follow(page, 'Keys');
  await shows(page, 'secret');
  await follow(page, 'Users');
  await shows(page, 'Authentication is enabled.', '2 users', /^app$/);
  await follow(page, 'Watchers');
  await shows(page, 'No data from m2: with auth enabled, it answers only peers that present a certificate');
  await other.kill();
  await follow(page, 'Overview');
  await shows(page, 'reaches 1 of 2 voters');
  assert.ok(await page.getByRole('alert').isHidden());
  await page.getByRole('button', { name: 'Log out' }).click();
  await shows(page, 'needs a user');
  assert.equal(await page.getByText('m2').count(), 0);
  await sleep(3000);
  await page.reload();
  await shows(page, 'This member has no leader');
});

test('no page is wider than a phone', async (t) => {
  const [member] = await cluster(t, { flags: ['--access-log=access', '--quota-backend-bytes=1900000'] });
  await populate([member]);
  const long = `/service/${'long'.repeat(60)}`;
  await member.put(long, 'x'.repeat(5000));
  const page = await open(t, browser, member, PHONE);
  await shows(page, 'The store is nearly full');
  await picture(page, 'console-phone');
  for (const hash of [...TABS.slice(1).map((it) => it.toLowerCase()), `key/${encodeURIComponent(long)}`, 'overview']) {
    const before = await page.title();
    await page.goto(`${member.url}/console#${hash}`);
    while (await page.title() === before) await sleep(50);
    assert.equal(await page.evaluate('document.documentElement.scrollWidth'), PHONE.viewport.width, hash);
  }
});

test('a keyboard is enough, and keys are only ever text', async (t) => {
  const [member] = await cluster(t);
  await member.put('<b>café</b>', '<i>value</i>');
  await member.put(Buffer.from([0xff, 0x00]), 'binary');
  const page = await open(t, browser, member);
  await shows(page, 'Nothing is wrong.');
  await page.keyboard.press('4');
  await shows(page, 'There are no watchers.');
  await page.keyboard.press('/');
  await shows(page, '\\xff\\x00');
  await page.keyboard.type('<b>café</b\n');
  await page.getByRole('link', { name: '<b>café</b>', exact: true }).waitFor();
  while (await page.evaluate('document.activeElement.textContent') !== '<b>café</b>') await page.keyboard.press('Tab');
  await page.keyboard.press('Enter');
  await shows(page, '<i>value</i>', '<b>café</b>', 'the member was started without --access-log');
  assert.equal(await page.locator('main b, main i').count(), 0);
});

test('a console for changes asks first', async (t) => {
  const [member] = await cluster(t, { flags: ['--console=read-write'] });
  await member.put('key', 'value');
  await member.call('maintenance/alarm', { action: 'ACTIVATE', memberID: 7, alarm: 'NOSPACE' });
  const page = await open(t, browser, member);
  const press = (name, answer) => {
    page.once('dialog', (it) => it[answer]());
    return page.getByRole('button', { name }).click();
  };
  await shows(page, 'The alarm NOSPACE was raised by hand');
  await press('Disarm', 'accept');
  await shows(page, 'Nothing is wrong.');
  for (const name of ['Keys', 'key']) await follow(page, name);
  await press('Delete', 'dismiss');
  assert.equal((await member.call('kv/range', { key: base64('key') })).count, '1');
  await press('Delete', 'accept');
  await shows(page, 'This key does not exist now.');
});

test('objects of Kubernetes are readable, also on a phone', async (t) => {
  const [member] = await cluster(t);
  for (const [key, value] of Object.entries(OBJECTS)) await member.call('kv/put', { key: base64(key), value });
  for (const options of [PHONE, {}]) {
    const page = await open(t, browser, member, options);
    for (const [part, ...texts] of [['apiservices', 'APIService v2.autoscaling'], ['pods', 'Pod default/web-', 'phase: Pending'], ['deployments', 'Deployment default/web', 'maxSurge: 25%']]) {
      await page.goto(`${member.url}/#key/${encodeURIComponent(Object.keys(OBJECTS).find((it) => it.includes(part)))}`);
      await shows(page, ...texts);
      assert.doesNotMatch(await page.innerText('main'), /\\x0a|#\d+:/);
      assert.equal(await page.evaluate('document.documentElement.scrollWidth'), page.viewportSize().width);
    }
    await picture(page, 'console-object');
    const [download] = await Promise.all([page.waitForEvent('download'), page.getByRole('button', { name: 'Download' }).click()]);
    assert.equal(readFileSync(await download.path(), 'base64'), OBJECTS['/registry/deployments/default/web']);
    await page.getByRole('button', { name: 'Hex' }).click();
    await shows(page, '6b 38 73 00');
  }
});

test('values are searched, sorted, compared and copied, and secrets stay masked until asked for', async (t) => {
  const [member] = await cluster(t);
  await member.put('a', 'small');
  for (const pool of [5, 6]) await member.put('db', JSON.stringify({ pool, password: 'hidden-word' }));
  const page = await open(t, browser, member, { permissions: ['clipboard-read'] });
  for (const name of ['Keys', 'Sort by size']) await follow(page, name);
  await shows(page, 'Sort by name');
  assert.match(await page.getByRole('row').nth(1).innerText(), /^db/);
  await page.getByLabel('Values too').check();
  await page.getByRole('searchbox').fill('pool');
  await page.keyboard.press('Enter');
  await shows(page, 'Found 1 key.');
  await follow(page, 'db');
  await page.getByRole('button', { name: 'Copy' }).click();
  assert.equal(JSON.parse(await page.evaluate('navigator.clipboard.readText()')).pool, 6);
  assert.doesNotMatch(await page.content(), /hidden-word/);
  await follow(page, 'Compare with 4');
  assert.match(await page.innerText('del') + await page.innerText('ins'), /"pool": 5.*"pool": 6/);
  assert.doesNotMatch(await page.content(), /hidden-word/);
  await page.getByRole('button', { name: 'Show secrets' }).click();
  await shows(page, 'hidden-word');
});
