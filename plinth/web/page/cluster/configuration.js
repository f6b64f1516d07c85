// The fence devices, failover domains and services in cluster.conf. Each change is previewed before it is made.

import { load } from '../poll.js';
import { openDialog } from '../ui/dialog.js';
import { present } from '../ui/dom.js';
import { openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, printed, whenLoaded } from '../ui/widgets.js';
import { actionDialog, planned } from './actions.js';

/**
 * `settings` are attributes with a field of their own. `children` is the label and an example of the nested elements.
 * @type {Record<string, {title: string, noun?: string, settings?: Field[], children?: [string, string]}>}
 */
const KINDS = {
  fence_device: {
    title: 'Fence devices',
    noun: 'fence device',
    settings: [
      { name: 'agent', label: 'Agent', required: true, placeholder: 'fence_ipmilan' },
      { name: 'ipaddr', label: 'Address' },
      { name: 'login', label: 'Login' },
      { name: 'passwd', label: 'Password', type: 'password' },
    ],
  },
  node_fencing: {
    title: 'Fence methods',
    children: ['Methods, in the order in which they are tried', 'fence\n  method name=power\n    device name=apc port=1'],
  },
  failover_domain: {
    title: 'Failover domains',
    noun: 'failover domain',
    settings: [
      { name: 'ordered', label: 'Prefer the nodes with the lowest priority number', type: 'checkbox' },
      { name: 'restricted', label: 'Run services only on these nodes', type: 'checkbox' },
      { name: 'nofailback', label: 'Do not move services back to a preferred node', type: 'checkbox' },
    ],
    children: ['Nodes', 'failoverdomainnode name=web1 priority=1'],
  },
  service: {
    title: 'Services',
    noun: 'service',
    settings: [
      { name: 'domain', label: 'Failover domain' },
      { name: 'recovery', label: 'Recovery', placeholder: 'restart, relocate or disable' },
    ],
    children: ['Resources', 'ip address=10.0.0.80\n  script name=httpd file=/etc/init.d/httpd'],
  },
};

const isOn = (value = '') => /^(1|yes|true|on)$/i.test(value);

/** @param {string[][]} attributes */
const attributeText = (attributes) =>
  attributes.map(([name, value]) => `${name}=${/^[^\s"]+$/.test(value) ? value : JSON.stringify(value)}`).join(' ');

/** @type {(elements: Api.ConfElement[], indent?: string) => string} */
const treeText = (elements, indent = '') =>
  elements
    .map(
      ({ tag, attributes, children }) =>
        `${`${indent}${tag} ${attributeText(attributes)}`.trimEnd()}\n${treeText(children, `${indent}  `)}`,
    )
    .join('');

/** @type {(text: string) => string[][]} */
function parseAttributes(text) {
  return [...text.matchAll(/([^\s=]+)=(?:("(?:[^"\\]|\\.)*")|([^\s"]+))(?=\s|$)|\S+/g)].map(([word, name, quoted, plain]) => {
    if (!name) throw new Error(`invalid setting ${word}: expected NAME=VALUE or NAME="A VALUE"`);
    return [name, plain ?? JSON.parse(quoted)];
  });
}

/** @param {string} text */
function parseTree(text) {
  /** The current element's ancestors, innermost first. @type {{indent: number, children: Api.ConfElement[]}[]} */
  const ancestors = [{ indent: -1, children: [] }];
  const top = ancestors[0].children;

  for (const [, spaces, tag, rest] of text.matchAll(/^([ \t]*)(\S+)(.*)$/gm)) {
    while (ancestors[0].indent >= spaces.length) ancestors.shift();

    const element = { tag, attributes: parseAttributes(rest), children: [] };
    ancestors[0].children.push(element);
    ancestors.unshift({ indent: spaces.length, children: element.children });
  }

  return top;
}

/** @type {(conf: Api.Configuration, object: string, name?: string) => void} */
function edit({ version, objects }, object, name) {
  const { noun, settings = [], children } = KINDS[object];
  const title = name ? `Edit ${name}` : `New ${noun}`;
  const old = name ? objects[object][name] : { attributes: [], children: [] };
  /** @type {Record<string, string | undefined>} */
  const stored = Object.fromEntries(old.attributes);
  const others = old.attributes.filter(([key]) => !settings.some((setting) => setting.name === key));

  const hint = 'One element per line. Indent a line to nest it.';
  /** @type {Form['fields']} */
  const fields = () => [
    !name && { name: 'name', label: 'Name', required: true },
    ...settings.map((field) => ({ ...field, value: field.type === 'checkbox' ? isOn(stored[field.name]) : stored[field.name] })),
    noun && { name: 'others', label: 'Other settings', value: attributeText(others), placeholder: 'NAME=VALUE' },
    children && { name: 'children', label: children[0], type: 'textarea', value: treeText(old.children), placeholder: children[1], hint },
  ];

  /** @type {Form['submit']} */
  const submit = (values) => {
    if (!name && Object.hasOwn(objects[object], values.text('name'))) throw new Error(`${noun} ${values.text('name')} already exists`);

    const known = settings.map(({ name: key, type }) => {
      const flag = values.flag(key) === isOn(stored[key]) ? stored[key] : String(Number(values.flag(key)));
      const text = type === 'password' ? values.raw(key) : values.text(key);
      const value = type === 'checkbox' ? flag : text;
      return value ? [key, value] : null;
    });

    const content = {
      attributes: [...present(known), ...parseAttributes(values.text('others'))],
      children: parseTree(values.text('children')),
    };
    return planned(title, { kind: 'configure', version, object, name: name ?? values.text('name'), content });
  };

  openForm({ title, action: 'Preview', fields, submit });
}

/** @type {(conf: Api.Configuration, object: string) => Child} */
function objectCard(conf, object) {
  const { title, noun, children } = KINDS[object];
  /** @param {{name: string}} row */
  const remove = ({ name }) =>
    openDialog(actionDialog(`Delete ${name}`, { kind: 'configure', version: conf.version, object, name, content: null }));

  const table = dataTable({
    noun: title.toLowerCase(),
    rows: Object.entries(conf.objects[object]).map(([name, content]) => ({ name, ...content })),
    keyOf: (row) => row.name,
    columns: [
      { title: 'Name', value: (row) => row.name },
      noun && { title: 'Settings', value: (row) => attributeText(row.attributes) },
      children && {
        title: 'Contents',
        value: (row) => treeText(row.children),
        cell: (row) => row.children.length > 0 && printed(treeText(row.children)),
      },
    ],
    actions: [{ label: 'Edit', one: (row) => edit(conf, object, row.name) }, noun && { label: 'Delete', one: remove, danger: true }],
    empty: 'None.',
  });

  return card({ id: object, title, tools: noun && button(`New ${noun}`, () => edit(conf, object)) }, table);
}

/** @returns {Page} */
export const configurationPage = () => ({
  title: 'Configuration',
  description: 'Fencing and services of the cluster. You see the effect of each change before you confirm it.',
  body: whenLoaded(load('configuration', 3000), (conf) => Object.keys(KINDS).map((object) => objectCard(conf, object))),
});
