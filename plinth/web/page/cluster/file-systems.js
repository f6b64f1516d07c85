// File systems and their mounts.

import { bytes, count, plural } from '../format.js';
import { state } from './explain.js';
import { graphs } from './graphs.js';
import { item, paged, table } from './lists.js';

/** @type {(name: string) => PlainColumn<Api.Mount>[]} */
const columns = (name) => [
  ['Node', ({ machine }) => machine],
  ['State', (mount) => state(mount, `${name} on ${mount.machine}`, mount.state), 'bare'],
  ['Mount point', ({ path }) => path],
  ['Device', ({ device }) => device],
  ['Journal', ({ journal }) => journal, 'number'],
  ['Glocks', ({ glocks }) => count(glocks), 'number'],
  ['Open files', ({ open_files }) => count(open_files), 'number'],
  ['Reason', ({ why }) => why],
];

/** @param {Api.FileSystem} fileSystem */
function one({ name, size_bytes, free_bytes, journals, mounts }) {
  const facts = [
    bytes(size_bytes),
    Number.isFinite(free_bytes) && `${bytes(free_bytes)} free`,
    plural(journals, 'journal'),
    plural(mounts.length, 'mount'),
  ];
  return item(
    { name, facts },
    table(`Mounts of ${name}`, columns(name), mounts, ({ machine, path }) => `${machine} ${path}`),
  );
}

/** @type {Section} */
export const fileSystems = {
  id: 'file-systems',
  title: 'File systems',
  entries: (overview) => overview.file_systems,
  draw: ({ file_systems: all }) => [
    paged({ name: 'file systems', what: 'file systems', size: 6 }, all, (shown) => shown.map(one)),
    graphs('file_system'),
  ],
};
