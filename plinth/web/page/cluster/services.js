// Services: where they run, and where they can move.

import { duration, latency, names } from '../format.js';
import { fold, note, quiet } from '../ui/widgets.js';
import { actionButton } from './actions.js';
import { state } from './explain.js';
import { item, paged, table } from './lists.js';

/** @param {Api.Service} service */
const destinations = ({ places, owners }) =>
  places.filter(({ allowed, node }) => allowed && !owners.includes(node)).sort((a, b) => Number(b.next) - Number(a.next));

/** @param {Api.Service} service */
function placementTable(service) {
  /** @param {Api.Service['places'][number]} placement */
  const eligibility = ({ node, allowed, next }) =>
    service.owners.includes(node) ? 'running here' : next ? 'yes, next' : allowed ? 'yes' : quiet('no');
  /** @type {PlainColumn<Api.Service['places'][number]>[]} */
  const columns = [
    ['Node', ({ node }) => node],
    ['Eligible', eligibility, 'whole'],
    ['Reason', ({ why }) => why, 'bare rest'],
  ];
  return table(`Placement of ${service.name}`, columns, service.places, ({ node }) => node);
}

/** @type {(service: Api.Service, now: number) => Child} */
function one(service, now) {
  const { name, owners, frozen, changed_ms, failover_ms, failures } = service;
  const candidates = destinations(service);
  const next = candidates.find((placement) => placement.next);
  const moves = candidates.map(({ node }) => ({ kind: 'move', service: name, to: node }));
  const head = {
    name,
    state: state(service, name, owners.length ? `${service.state} on ${names(owners)}` : service.state),
    facts: [
      frozen && 'frozen',
      changed_ms && `for ${duration((now - changed_ms) / 1000)}`,
      next && `fails over to ${next.node}${failover_ms ? ` in about ${latency(failover_ms / 1000)}` : ''}`,
    ],
    buttons: actionButton('Move', `Move ${name}`, ...moves),
  };
  const label = candidates.length ? `Can move to ${names(candidates.map(({ node }) => node))}` : 'Cannot move to another node';
  return item(
    head,
    failures.map((failure) => note('warn', failure)),
    fold(`places ${name}`, label, () => placementTable(service)),
  );
}

/** @type {Section} */
export const services = {
  id: 'services',
  title: 'Services',
  entries: (overview) => overview.services,
  summary: ({ services: all }) => `${all.filter((service) => service.state === 'started').length} of ${all.length} started`,
  draw: ({ services: all, at_ms }) =>
    paged({ name: 'services', what: 'services', size: 10 }, all, (shown) => shown.map((service) => one(service, at_ms))),
};
