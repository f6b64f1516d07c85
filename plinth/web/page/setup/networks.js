// Subnet arithmetic for IPv4 and IPv6 addresses.

/** Returns the address as a string of bits, or null if it is invalid. @param {string} address */
function bitsOf(address) {
  if (/^(\d{1,3}\.){3}\d{1,3}$/.test(address)) {
    const octets = address.split('.').map(Number);
    return octets.every((octet) => octet < 256) ? octets.map((octet) => octet.toString(2).padStart(8, '0')).join('') : null;
  }

  if (!/^[\da-f:]+$/i.test(address) || !URL.canParse(`http://[${address}]`)) return null;

  const [head, tail = []] = address.split('::').map((part) => part.split(':').filter(Boolean));
  const groups = [...head, ...Array(8 - head.length - tail.length).fill('0'), ...tail];
  return groups.map((group) => parseInt(group, 16).toString(2).padStart(16, '0')).join('');
}

/** @type {(network: Api.Network, address: string) => boolean} */
export function contains(network, address) {
  const own = bitsOf(network.address);
  const other = bitsOf(address);

  return own !== null && own.length === other?.length && other.startsWith(own.slice(0, network.prefix));
}

/** The networks of `node` in which `peer`, if there is one, also has an address. @type {(node: Api.ClusterNode, peer?: Api.ClusterNode) => Api.Network[]} */
export const sharedNetworks = (node, peer) =>
  node.networks.filter((network) => !peer || peer.networks.some(({ address }) => contains(network, address)));
