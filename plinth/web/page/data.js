// Typed access to the lists that several pages show.

import { Failure, path, request } from './api.js';
import { byName } from './format.js';
import { load, loadList, loadWith } from './poll.js';

/** The node list is collected from all nodes. */
const NODES_INTERVAL_MS = 60000;
const ACTIVITY_INTERVAL_MS = 2000;

/** @type {<T, U>(loaded: Loaded<T>, convert: (data: T) => U) => Loaded<U>} */
export const mapLoaded = ({ data, error }, convert) => ({ data: data === undefined ? undefined : convert(data), error });

/** @returns {Loaded<Api.Pool[]>} */
export const loadPools = () => mapLoaded(loadList('pools'), (pools) => pools.toSorted((a, b) => byName(a.name, b.name)));

export const onlinePools = () => loadPools().data?.filter((pool) => pool.usage) ?? [];

/** @returns {Loaded<Api.Health>} */
export const loadHealth = () => load('health', 2000);

/** @returns {Loaded<Api.Host[]>} */
export const loadHosts = () => loadList('hosts');

/** @returns {Loaded<Api.Nodes>} */
export const loadNodes = () => load('nodes', NODES_INTERVAL_MS);

/** @returns {Loaded<{items: Api.Job[], unreachable: string[]}>} */
export const loadJobs = () => load('jobs');

/** @type {(pool: string) => Loaded<Api.Volume[]>} */
export const loadVolumes = (pool) => loadList(path`pools/${pool}/volumes`);

/** @type {(pool: string) => Loaded<Api.Schedule[]>} */
export const loadSchedules = (pool) => loadList(path`pools/${pool}/schedules`);

/** @type {(pool: string) => Loaded<Api.Mirror[]>} */
export const loadMirrors = (pool) => loadList(path`pools/${pool}/mirrors`);

/** @type {(pool: string) => Loaded<Api.PoolDisk[]>} */
export const loadDisks = (pool) => load(path`pools/${pool}/disks`, 3000);

/** @type {(pool: string) => Loaded<Api.Integrity>} */
export const loadIntegrity = (pool) => load(path`pools/${pool}/integrity`, 10000);

/** Joins one list of every pool. The error names the pools whose part is missing. @type {<T>(loadOne: (pool: string) => Loaded<T[]>) => Loaded<T[]>} */
export function acrossPools(loadOne) {
  const pools = loadPools();
  if (!pools.data) return { error: pools.error };

  const parts = pools.data.map(({ name }) => ({ name, ...loadOne(name) }));
  const failures = parts.flatMap(({ name, error }) => (error ? [`${name}: ${error.message}`] : []));
  const error = failures.length > 0 ? new Failure(503, failures.join('; ')) : pools.error;
  const items = parts.flatMap(({ data }) => data ?? []);

  // An empty list would claim that nothing exists.
  return { data: items.length === 0 && parts.some(({ data }) => !data) ? undefined : items, error };
}

/** @typedef {{ops: number, bytes: number, busy: number}} Rates Commands, bytes and seconds of latency, per second. */

/** @type {<T extends Api.Counters>(before: Record<string, T>, now: Record<string, T>, seconds: number) => Map<string, T & Rates>} */
function ratesBetween(before, now, seconds) {
  const rates = new Map();
  for (const [name, { reads, writes, bytes }] of Object.entries(now)) {
    if (!Object.hasOwn(before, name)) continue;

    const old = before[name];
    const ops = reads.count + writes.count - old.reads.count - old.writes.count;
    const nanoseconds = reads.nanoseconds + writes.nanoseconds - old.reads.nanoseconds - old.writes.nanoseconds;

    // A counter that has decreased was reset.
    if (ops >= 0 && bytes >= old.bytes)
      rates.set(name, { ...now[name], ops: ops / seconds, bytes: (bytes - old.bytes) / seconds, busy: nanoseconds / 1e9 / seconds });
  }

  return rates;
}

/** The current rates of a pool's mapped volumes and hosts, once two readings have arrived from the same node. @param {string} pool */
function poolRates(pool) {
  /** @type {{activity: Api.Activity, at: number} | null} */
  let previous = null;

  const send = async () => {
    const before = previous;
    previous = { activity: await request('GET', path`pools/${pool}/activity`), at: performance.now() };

    if (before?.activity.node !== previous.activity.node) return undefined;

    const seconds = (previous.at - before.at) / 1000;
    return {
      volumes: ratesBetween(before.activity.volumes, previous.activity.volumes, seconds),
      hosts: ratesBetween(before.activity.hosts, previous.activity.hosts, seconds),
    };
  };

  const { data, error } = loadWith(`rates ${pool}`, send, ACTIVITY_INTERVAL_MS);
  return error ? undefined : data;
}

/** @param {string} pool */
export const currentRates = (pool) => poolRates(pool)?.volumes;

/** @param {string} pool */
export const currentHostRates = (pool) => poolRates(pool)?.hosts;
