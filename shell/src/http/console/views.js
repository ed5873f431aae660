// The pages. Each is a function of the parts of its route, and returns its elements.

/** Whether the member offers changes. The last overview has said so. */
let isWritable;

/** A button that asks before it changes something. Nothing in a console that only shows. */
function action(label, question, path, request) {
  const click = () => confirm(question) && call(path, request).then(() => show(), (error) => warn(error.message));
  return isWritable && button(label, click);
}

async function getOverview() {
  const overview = await call('admin/overview');
  isWritable = Boolean(overview.is_writable);
  return overview;
}

async function overviewPage() {
  const { header, problems = [], members = [], alarms = [], keys, compact_revision: compacted, desired_members: desired, membership_events: events } = await getOverview();
  const { samples } = await call('admin/load');
  const critical = problems.filter((it) => it.is_critical).length;
  const [kind, verdict] = critical ? ['critical', 'Clients are failing.']
    : problems.length ? ['warning', `The cluster works, but ${problems.length > 1 ? `${problems.length} problems need` : 'one problem needs'} attention.`]
      : ['good', 'Nothing is wrong.'];
  const own = members.find((it) => it.id === header.member_id);
  const known = (show) => (member) => !member.error && show(member);
  const role = (it) => (it.error ? styled('critical', 'no answer') : it.is_learner ? 'learner'
    : it.leader === it.id ? element('strong', {}, 'leader') : it.leader ? 'follower' : styled('critical', 'no leader'));
  const addresses = (side, urls = []) => urls.map((url) => element('div', { class: 'dim small whole' }, `${side} ${url}`));
  const mayLead = (it) => it !== own && !it.is_learner;
  return [
    element('h1', { class: kind }, verdict),
    problems.map((it) => element('div', { class: `problem ${it.is_critical ? 'critical' : 'warning'}` }, p(it.what), p(withCommands(it.remedy)))),
    alarms.filter((it) => it.is_manual).map((it) => action(`Disarm ${it.kind}`, `Disarm ${it.kind}? Writes resume immediately.`,
      'maintenance/alarm', { action: 'DEACTIVATE', memberID: it.member_id, alarm: it.kind })),
    note(`${counted(keys, 'key')} at revision ${header.revision}, ${compacted > 0 ? `compacted to ${compacted}` : 'never compacted'}. Reported by ${own?.name ?? hex(header.member_id)}.`),
    h2('Members'),
    table(members, '', [
      ['Name', (it) => [it.name, ' ', styled('dim', code(hex(it.id))), addresses('clients', it.client_urls), addresses('peers', it.peer_urls)]],
      ['Role', (it) => [role(it), it.is_draining && ', draining']],
      ['Term ', known((it) => count(it.term))],
      ['Lag ', known((it) => styled(it.lag > 1000 ? 'warning' : '', count(it.lag)))],
      ['Version', (it) => it.version],
      ['Size', known((it) => usage(it.bytes_in_use, it.quota_bytes))],
      ['WAL fsync ', known((it) => (it.sync_micros ? duration(it.sync_micros / 1e6) : '–'))],
      ['Connections ', known((it) => count(it.connections))],
      ['Watchers ', known((it) => count(it.watchers))],
      isWritable && own?.leader === header.member_id && ['Change', known((it) => mayLead(it)
        && action('Make leader', `Make ${it.name} the leader?`, 'maintenance/transfer-leadership', { targetID: it.id }))],
    ]),
    samples && [h2(`The last hour on ${own?.name ?? 'this member'}`), loadCharts(samples)],
    desired && note(`The cluster manages its own membership. The desired members are ${desired.join(', ')}.`),
    events && [h2('Membership changes'), table(events.reverse(), '', [
      ['Time ', (it) => clock(Number(it.unix_millis))],
      ['Step', (it) => withCommands(it.what)],
    ])],
  ];
}

function accesses(response, whenEmpty) {
  const what = (it) => [it.action && `${it.action === 'MANY' ? 'change some of' : it.action.toLowerCase()} `, range(it), it.is_truncated && '…',
    it.lease && [' lease ', leaseLink(it.lease)], it.code !== 'OK' && styled('critical', ` ${it.code}`)];
  return [
    table(response.accesses, response.missing ? '' : whenEmpty, [
      ['Time ', (it) => clock(it.unix_micros / 1000)],
      ['Who', (it) => client(it.client)],
      ['Method', (it) => it.method],
      ['What', what],
      ['Revision ', (it) => it.revision],
      ['Took ', (it) => duration((it.duration_micros ?? 0) / 1e6)],
      ['Keys ', (it) => count(it.keys)],
      ['Response ', (it) => size(it.response_bytes)],
    ]),
    missing(response.missing),
  ];
}

async function requestsPage() {
  const [slow, changes] = await Promise.all(['SLOW', 'CHANGES'].map((kind) => call('admin/accesses', { kind, limit: 25 })));
  const load = await call('admin/load', { with_clients: true });
  return [
    h1('Slow and expensive requests'),
    note('These requests took longer than --warning-unary-request-duration, scanned 10,000 keys, or returned 1 MiB. Without --access-log, only requests for a range of keys are listed.'),
    accesses(slow, 'There were none.'),
    h2('The busiest connections'),
    table(load.clients?.slice(0, 10), 'There are none.', [
      ['Who', (it) => client(it.client)],
      ['Calls per second ', (it) => count(it.calls_per_second)],
      ['Streams ', (it) => count(it.streams)],
    ]),
    note('The rates are averages since this page was last loaded. Reload it for current ones.'),
    missing(load.missing),
    h2('Recent changes'),
    accesses(changes, 'The access logs contain no changes.'),
  ];
}

async function spacePage() {
  const [{ samples }, { quotas = {}, header }] = await Promise.all([call('admin/space'), getOverview()]);
  const [first, last] = [samples[0], samples.at(-1)];
  const seconds = last.unix_seconds - first.unix_seconds;
  const bytesIn = (sample, { prefix }) => Number(sample.prefixes?.find((it) => it.prefix === prefix)?.bytes ?? 0);
  const prefixes = last.prefixes ?? [];
  const lines = prefixes.slice(0, COLORS.length).map((it) => [readable(raw(it.prefix)).slice(0, 24) || 'no slash', (sample) => bytesIn(sample, it)]);
  const growth = (bytes) => (bytes > 0 ? '+' : '') + size(bytes);
  return [
    h1(`The store uses ${size(last.bytes)}.`),
    seconds > 0 ? lines.length > 0 && chart('The sizes of the largest prefixes', samples, lines, size, 220) : note('The member has just started, so there is no chart yet.'),
    h2('The largest prefixes, with history'),
    table(prefixes, 'There are no keys.', [
      ['Prefix', (it) => (it.prefix ? prefixLink(raw(it.prefix)) : 'keys without a slash')],
      ['Size ', (it) => size(it.bytes)],
      seconds > 0 && [`Growth in ${duration(seconds)} `, (it) => growth(it.bytes - bytesIn(first, it))],
    ]),
    p(action('Compact', `Remove all history before revision ${header.revision}? Watchers that still need that history are canceled.`, 'kv/compaction', { revision: header.revision })),
    h2('Quotas'),
    table(quotas.prefixes, 'No prefix has a quota. See metastore quota --help.', [
      ['Prefix', (it) => prefixLink(raw(it.prefix))],
      ['Used', (it) => usage(it.used_bytes, it.allowed_bytes)],
    ]),
    quotas.users && h2('Rate limits'),
    table(quotas.users, '', [['User', (it) => it.user], ['Calls per second ', (it) => count(it.calls_per_second)]]),
  ];
}

async function watchersPage() {
  const response = await call('admin/watchers');
  return [
    h1('Watchers'),
    table(response.watchers, 'There are no watchers.', [
      ['Keys', range],
      ['Who', (it) => client(it.client)],
      ['Watchers ', (it) => count(it.count)],
      ['Revisions behind ', (it) => styled(it.lag ? 'warning' : '', count(it.lag))],
    ]),
    missing(response.missing),
  ];
}

async function leasesPage(id) {
  const response = await call('admin/leases', { id });
  const holder = (it) => element('div', {}, leaseLink(it.lease), ' ', renewal(it.renewal));
  const rest = (all = 0, listed = []) => all > listed.length && styled('dim', `and ${count(all - listed.length)} more`);
  return [
    h1(id ? ['Lease ', code(hex(id))] : 'Locks and leases'),
    !id && [h2('Locks and elections'), table(response.locks, 'There are none.', [
      ['Name', (it) => prefixLink(`${raw(it.name)}/`)],
      ['Held by', (it) => holder(it.queue[0])],
      ['Waiting', (it) => [it.queue.slice(1).map(holder), rest(it.length, it.queue)]],
    ]), h2(`Leases: ${count(response.count)}`)],
    table(response.leases, id ? 'The lease has expired or was revoked.' : 'There are none.', [
      ['Lease', (it) => leaseLink(it.id)],
      ['TTL ', (it) => duration(Number(it.ttl_seconds))],
      ['Left ', (it) => it.renewal && `about ${duration(Math.max(0, it.ttl_seconds - (it.renewal.age_millis ?? 0) / 1000))}`],
      ['Held by', (it) => renewal(it.renewal)],
      ['Keys', (it) => [it.keys?.map((key) => element('div', {}, keyLink(raw(key)))), rest(it.key_count, it.keys)]],
      isWritable && ['Change', (it) => action('Revoke', `Revoke ${hex(it.id)} and delete all its keys (${count(it.key_count)})?`, 'lease/revoke', { ID: it.id })],
    ]),
    missing(response.missing),
  ];
}

async function usersPage(first = 0) {
  const PAGE = 100;
  const [{ enabled }, { users = [] }, { roles = [] }] = await Promise.all(['status', 'user/list', 'role/list'].map((it) => call(`auth/${it}`)));
  const next = Number(first) + PAGE;
  const describe = (names, path, field) => Promise.all(names.slice(first, next).map(async (name) => ({ name, ...await call(path, { [field]: name }) })));
  const permission = (it) => element('div', {}, { WRITE: 'write ', READWRITE: 'read and write ' }[it.permType] ?? 'read ', range(it));
  return [
    h1('Users and roles'),
    enabled ? p('Authentication is enabled.') : element('p', { class: 'warning' }, 'Authentication is disabled, so every client that can connect may do everything.'),
    h2(counted(users.length, 'user')),
    table(await describe(users, 'auth/user/get', 'name'), '', [['User', (it) => it.name], ['Roles', (it) => it.roles?.join(', ')]]),
    h2(counted(roles.length, 'role')),
    table(await describe(roles, 'auth/role/get', 'role'), '', [
      ['Role', (it) => it.name],
      ['Permissions', (it) => (it.name === 'root' ? 'everything' : it.perm?.map(permission))],
    ]),
    Math.max(users.length, roles.length) > next && p(link(route('users', next), 'Next page')),
  ];
}

/** A login needs a quorum, so this page says what the member tells anybody. */
async function loginPage(reason) {
  const health = await fetch('health', { signal: AbortSignal.timeout(3000) }).then((it) => it.json(), () => ({ reason: 'no answer' }));
  const logIn = (credentials) => call('auth/authenticate', credentials, null).then(({ token }) => {
    sessionStorage.setItem('token', token);
    return show(true);
  }, (error) => warn(error.message));
  const trouble = health.reason === 'RAFT NO LEADER'
    ? 'This member has no leader, so logins and writes fail. Start the other members, or check the network between them.'
    : `This member is not healthy: ${health.reason}.`;
  return [
    h1('Log in'),
    health.health === 'true' ? element('p', { class: 'good' }, 'This member is healthy.') : element('div', { class: 'problem critical' }, p(trouble)),
    p(reason),
    form(logIn, 'Log in', ['User', { name: 'name', autocomplete: 'username', required: '' }],
      ['Password', { name: 'password', type: 'password', autocomplete: 'current-password', required: '' }]),
  ];
}
