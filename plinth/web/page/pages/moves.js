// Moves of volumes to other pools.

import { path, request } from '../api.js';
import { acrossPools, loadPools } from '../data.js';
import { names, percent, sentence } from '../format.js';
import { loadList } from '../poll.js';
import { go } from '../route.js';
import { isAdmin } from '../store.js';
import { openForm } from '../ui/form.js';
import { message } from '../ui/message.js';
import { dataTable } from '../ui/table.js';
import { card, meter, status } from '../ui/widgets.js';
import { poolField } from './pickers.js';
import { fullName, volumePath } from './volume-forms.js';

/** @param {string | undefined} pool */
const isEncrypted = (pool) => Boolean(loadPools().data?.find(({ name }) => name === pool)?.encryption);

/** @param {Api.Volume} volume */
export const moveVolume = (volume) =>
  openForm({
    title: `Move ${fullName(volume)} to another pool`,
    action: 'Move',
    intro: !volume.nvme && 'The volume stays in use, and keeps its snapshots, mappings and WWN. I/O pauses briefly at the end.',
    warning: volume.nvme
      ? 'A volume cannot move while it is mapped to NVMe/TCP hosts. Unmap it first, and map it again after the move.'
      : 'Each host that is logged in must use the volume through multipath, or it loses the disk when the move ends.',
    fields(values) {
      const choices = poolField().choices?.filter(({ value }) => value !== volume.pool);
      const to = values.text('pool') || choices?.[0]?.value;

      return [
        { ...poolField(), label: 'To pool', choices, hint: !to && 'No other pool is online.' },
        !volume.nvme &&
          volume.connected.length > 0 && {
            name: 'has_multipath',
            label: `Multipath is set up on ${names(volume.connected)}`,
            type: 'checkbox',
            required: true,
          },
        to &&
          isEncrypted(volume.pool) &&
          !isEncrypted(to) && {
            name: 'decrypt',
            label: 'Store the volume unencrypted',
            type: 'checkbox',
            required: true,
            hint: `Pool ${volume.pool} is encrypted, but ${to} is not.`,
          },
      ];
    },
    async submit(values) {
      await request('POST', `${volumePath(volume)}/move`, { to: values.text('pool'), decrypt: values.flag('decrypt') });

      // The volume's page ceases to exist when the move ends.
      go('volumes');
    },
  });

/** @param {Api.Move} move */
const nameOf = ({ from, volume }) => `${from}/${volume}`;

/** @param {Api.Move} move */
function stateView(move) {
  const { state, error, position, size_bytes } = move;
  if (error) return status(state === 'failed' ? 'bad' : 'warn', message(`${sentence(state)}: ${error}`));
  if (size_bytes === 0) return status('info', sentence(state));

  return meter(position / size_bytes, `Move of ${nameOf(move)}`, `${sentence(state)}: ${percent(position / size_bytes)}`);
}

/** @param {Api.Move} move */
function cancel(move) {
  const { pool, volume, from, to, state } = move;
  const other = pool === from ? to : from;
  const risk =
    pool === from
      ? `If ${to} has served the volume, what hosts have written there is lost. If that pool ever returns, hosts see two different disks with one WWN.`
      : `This deletes the copy in ${to}, which may be the only one that is left.`;

  openForm({
    title: `Cancel the move of ${nameOf(move)}`,
    action: 'Stop the move',
    danger: true,
    intro: `The volume stays in ${from}. What has been copied to ${to} is deleted.`,
    fields: (values) => [
      state !== 'failed' && { name: 'force', label: `Force: do not wait for pool ${other}`, type: 'checkbox', hint: risk },
      values.flag('force') && { name: 'is_lost', label: `Pool ${other} is lost for good`, type: 'checkbox', required: true },
    ],
    submit: (values) => request('DELETE', path`pools/${pool}/moves/${volume}?force=${String(values.flag('force'))}`),
  });
}

/** The moves that are running or have failed, if there are any. */
export function movesCard() {
  /** @type {Api.Move[]} */
  const all = (isAdmin() && acrossPools((pool) => loadList(path`pools/${pool}/moves`)).data) || [];

  // Both pools report a move, and the source knows more. A pool that is offline has only its last reply.
  const online = all.filter(({ pool }) => loadPools().data?.some(({ name, usage }) => name === pool && usage));
  const rows = online.filter(
    (move) =>
      move.pool === move.from || !online.some((sent) => sent.pool === move.from && sent.to === move.to && sent.volume === move.volume),
  );
  if (rows.length === 0) return null;

  const table = dataTable({
    noun: 'moves',
    rows,
    keyOf: (move) => `the move of ${nameOf(move)} to ${move.to}`,
    columns: [
      { title: 'Volume', value: nameOf },
      { title: 'To pool', value: ({ to }) => to },
      { title: 'State', value: ({ state }) => state, cell: stateView },
    ],
    actions: [{ label: 'Cancel', one: cancel, danger: true }],
    empty: 'No moves.',
  });
  return card({ id: 'move-list', title: 'Moves' }, table);
}
