// A function body that rewrites the daemon's responses into those of a large, unhealthy SAN, until the page is reloaded.
// Every name and text ends in arguments[0].

const [tail] = arguments;
/** Fields whose values are not user-controlled. */
const FIXED_FIELDS = ['level', 'kind', 'role', 'what', 'columns', 'explain', 'state', 'connection', 'layout', 'version', 'addresses'];

const many = (number, model, change) => Array.from({ length: number }, (_, at) => ({ ...model, ...change(at + 1) }));

function marked(value) {
  if (typeof value === 'string') return value + tail;
  if (Array.isArray(value)) return value.map(marked);
  if (!value || typeof value !== 'object') return value;
  return Object.fromEntries(Object.entries(value).map(([key, inner]) => [key, FIXED_FIELDS.includes(key) ? inner : marked(inner)]));
}

function enlarge(overview) {
  const [node, service, target, mounted] = [overview.machines[0], overview.services[0], overview.targets[0], overview.file_systems[0]];
  overview.machines = many(16, node, (n) => ({ name: `node${n}`, id: n, page: 'javascript:void 0' }));
  const places = many(16, service.places[0], (n) => ({ node: `node${n}`, allowed: true }));
  overview.services = many(500, service, (n) => ({ name: `service${n}`, places, ...(n === 444 && { level: 'bad', state: 'failed', owners: [] }) }));
  mounted.mounts = many(16, mounted.mounts[0], (n) => ({ machine: `node${n}`, journal: n }));
  overview.targets = [{ ...target, sessions: many(1000, {}, (n) => ({ id: n, initiator: `iqn.2026-01.example:host-${n}.`, addresses: [`2001:db8::${n}`] })) }];
  overview.replicas[0].sides[0].progress = { what: 'resync', ratio: 0.9999, bytes_per_second: 3 << 20, seconds_left: 150 };
  overview.problems = many(40, { machines: ['node1'], explain: node.explain }, (n) => ({ level: n > 2 ? 'warn' : 'bad', text: `problem ${n}` }));
  overview.level = 'bad';
  return overview;
}

const realFetch = window.fetch;
window.fetch = async (url, options) => {
  const reply = await (await realFetch(url, options)).json();
  return Response.json(marked(url.endsWith('overview') ? enlarge(reply) : reply));
};
