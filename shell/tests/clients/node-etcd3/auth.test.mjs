// Authentication over TLS.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { Etcd3 } from 'etcd3';
import { recorder, sleep } from './scenario.mjs';

const file = (name) => readFileSync(`${process.env.METASTORE_CLIENTS_TLS}/${name}`);
const denied = (call) => assert.rejects(async () => call, /permission denied/);

// The name is also that of a user, of its role, and the prefix of the keys that it may read and write.
function scenario(name, act, hosts = process.env.METASTORE_CLIENTS_ENDPOINT) {
  test(name, { timeout: 30_000 }, async (context) => {
    const connect = (certificate, auth) => {
      const credentials = {
        rootCertificate: file('ca.crt'),
        certChain: file(`${certificate}.crt`),
        privateKey: file(`${certificate}.key`),
      };
      const client = new Etcd3({ hosts, credentials, auth });
      context.after(() => client.close());
      return client;
    };
    const login = (password = 'secret') => connect('nobody', { username: name, password });
    const root = connect('root');
    await root.role(name).create();
    await root.role(name).grant({ permission: 'Readwrite', range: root.range({ prefix: name }) });
    await root.user(name).create('secret');
    await root.user(name).addRole(name);
    await act({ name, root, login, connect });
  });
}

scenario('a user logs in', async ({ name, login }) => {
  const client = login();
  await client.put(name).value('1');
  assert.equal(await client.get(name), '1');
});

scenario('a wrong password is refused', async ({ name, login }) => {
  await assert.rejects(login('wrong').get(name).string(), /authentication failed/);
});

scenario('users and roles are read, changed and deleted', async ({ name, root, login }) => {
  assert.deepEqual((await root.user(name).roles()).map((role) => role.name), [name]);
  assert.deepEqual((await root.role(name).permissions()).map(({ range }) => `${range.start}`), [name]);
  await root.user(name).setPassword('new');
  await root.role(name).delete();
  await denied(login('new').get(name));
  await root.user(name).delete();
  await assert.rejects(root.user(name).roles(), /user name not found/);
});

scenario('what is not granted is denied', async ({ login }) => {
  const client = login();
  await denied(client.get('other'));
  await denied(client.put('other').value('1'));
  await denied(client.role('other').create());
});

scenario('the common name is the user', async ({ name, root, connect }) => {
  await root.user('carol').create('unused');
  await root.user('carol').addRole(name);
  const carol = connect('carol');
  await carol.put(name).value('1');
  await denied(carol.get('other'));
  await denied(connect('nobody').get(name));
});

scenario('a client logs in again when its token has expired', async ({ name, login }) => {
  const client = login();
  await client.put(name).value('1');
  await sleep(3500);
  assert.equal(await client.get(name), '1');
}, process.env.METASTORE_CLIENTS_EXPIRING);

scenario('a user watches', async ({ name, root, login }) => {
  const watcher = await login().watch().key(name).create();
  const { until } = recorder(watcher);
  await root.put(name).value('1');
  await root.delete().key(name);
  assert.deepEqual(await until(2), [`put ${name} 1`, `delete ${name}`]);
  await watcher.cancel();
});

scenario('a user keeps a lease alive', async ({ name, root, login }) => {
  const lease = login().lease(60, { autoKeepAlive: false });
  await lease.put(name).value('1');
  assert.equal((await lease.keepaliveOnce()).TTL, '60');
  await lease.revoke();
  assert.equal(await root.get(name), null);
});

scenario('a user holds a lock', async ({ name, login }) => {
  const second = login();
  await login().lock(name).do(() => assert.rejects(second.lock(name).acquire(), /Failed to acquire/));
  await second.lock(name).do(() => {});
});
