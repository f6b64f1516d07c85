// Services: where they run, and where they may go.

import { actionButton } from './actions.js';
import { state } from './explain.js';
import { duration, latency } from './format.js';
import { paged, table } from './lists.js';
import { fold, item, names, note, quiet } from './widgets.js';

const destinations = ({ places, owners }) =>
  places.filter(({ allowed, node }) => allowed && !owners.includes(node)).sort((a, b) => b.next - a.next);

function places(service) {
  const word = ({ node, allowed, next }) => (service.owners.includes(node) ? 'runs there' : next ? 'yes, next' : allowed ? 'yes' : quiet('no'));
  const columns = [['Node', ({ node }) => node], ['May go there', word, 'whole'], ['Why', ({ why }) => why, 'bare rest']];
  return table(`Where ${service.name} may go`, columns, service.places, ({ node }) => node);
}

function one(service, now) {
  const { name, owners, frozen, changed_ms, failover_ms, failures } = service;
  const free = destinations(service);
  const next = free.find((place) => place.next);
  const moves = free.map(({ node }) => [node, { kind: 'move', service: name, to: node }]);
  const head = {
    name,
    state: state(service, name, owners.length ? `${service.state} on ${names(owners)}` : service.state),
    facts: [
      frozen && 'frozen',
      changed_ms && `for ${duration((now - changed_ms) / 1000)}`,
      next && `if its node dies: on ${next.node}${failover_ms ? ` in about ${latency(failover_ms / 1000)}` : ''}`,
    ],
    buttons: actionButton('Move', `Move ${name}`, ...moves),
  };
  const label = free.length ? `May go to ${names(free.map(({ node }) => node))}` : 'May go to no other node';
  return item(head, failures.map((failure) => note('warn', failure)), fold(`places ${name}`, label, () => places(service)));
}

export const services = {
  id: 'services',
  title: 'Services',
  things: (overview) => overview.services,
  summary: ({ services: all }) => `${all.filter((service) => service.state === 'started').length} of ${all.length} started`,
  draw: ({ services: all, at_ms }) => paged({ name: 'services', what: 'services', size: 10 }, all, (shown) => shown.map((service) => one(service, at_ms))),
};
