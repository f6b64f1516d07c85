// The command that connects a Linux host to its pools.

import { path } from '../api.js';
import { load } from '../poll.js';
import { copyable, whenLoaded } from '../ui/widgets.js';

/**
 * @param {string} name
 * @param {string} secret A generated secret, which needs no quotes in a shell.
 */
export function connectCommand(name, secret) {
  /** @type {Loaded<{commands: string}[]>} */
  const steps = load(path`hosts/${name}/connection`, 60000);

  return whenLoaded(steps, (all) =>
    all.map(({ commands }) => copyable('Run on a Linux host that has Plinth', commands.replace('SECRET', secret))),
  );
}
