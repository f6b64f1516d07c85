// The fence devices, failover domains and services in cluster.conf. Each change is previewed before it is made.

import { planned } from './actions.js';
import { h } from './dom.js';
import { formButton } from './form.js';
import { table } from './lists.js';
import { printed } from './widgets.js';

/** `settings` are attributes with a field of their own. `children` is the label and an example of the nested elements. */
const KINDS = {
  fence_device: {
    title: 'Fence devices',
    noun: 'fence device',
    settings: [['agent', 'Agent', { required: true, placeholder: 'fence_ipmilan' }], ['ipaddr', 'Address'], ['login', 'Login'], ['passwd', 'Password', { type: 'password' }]],
  },
  node_fencing: { title: 'Fence methods', children: ['Methods, in the order in which they are tried', 'fence\n  method name=power\n    device name=apc port=1'] },
  failover_domain: {
    title: 'Failover domains',
    noun: 'failover domain',
    settings: [
      ['ordered', 'Prefer the nodes with the lowest priority number', { type: 'checkbox' }],
      ['restricted', 'Run services only on these nodes', { type: 'checkbox' }],
      ['nofailback', 'Do not move services back to a preferred node', { type: 'checkbox' }],
    ],
    children: ['Nodes', 'failoverdomainnode name=web1 priority=1'],
  },
  service: {
    title: 'Services',
    noun: 'service',
    settings: [['domain', 'Failover domain'], ['recovery', 'Recovery', { placeholder: 'restart, relocate or disable' }]],
    children: ['Resources', 'ip address=10.0.0.80\n  script name=httpd file=/etc/init.d/httpd'],
  },
};

const isOn = (value = '') => /^(1|yes|true|on)$/i.test(value);
const attributeText = (attributes) => attributes.map(([name, value]) => `${name}=${/^[^\s"]+$/.test(value) ? value : JSON.stringify(value)}`).join(' ');
const treeText = (elements, indent = '') =>
  elements.map(({ tag, attributes, children }) => `${`${indent}${tag} ${attributeText(attributes)}`.trimEnd()}\n${treeText(children, `${indent}  `)}`).join('');

function parseAttributes(text) {
  return [...text.matchAll(/([^\s=]+)=(?:("(?:[^"\\]|\\.)*")|([^\s"]+))(?=\s|$)|\S+/g)].map(([word, name, quoted, plain]) => {
    if (!name) throw new Error(`invalid setting ${word}: expected NAME=VALUE or NAME="A VALUE"`);
    return [name, plain ?? JSON.parse(quoted)];
  });
}

function parseTree(text) {
  const ancestors = [{ indent: -1, children: [] }];
  for (const [, spaces, tag, rest] of text.matchAll(/^([ \t]*)(\S+)(.*)$/gm)) {
    while (ancestors.at(-1).indent >= spaces.length) ancestors.pop();
    const element = { tag, attributes: parseAttributes(rest), children: [] };
    ancestors.at(-1).children.push(element);
    ancestors.push({ indent: spaces.length, children: element.children });
  }
  return ancestors[0].children;
}

function form({ version, objects }, object, name) {
  const { noun, settings = [], children } = KINDS[object];
  const old = name ? objects[object][name] : { attributes: [], children: [] };
  const stored = Object.fromEntries(old.attributes);
  const setting = ([key, label, more]) => [key, label, { ...more, ...(more?.type === 'checkbox' ? { checked: isOn(stored[key]) } : { value: stored[key] }) }];
  const others = old.attributes.filter(([key]) => !settings.some(([known]) => known === key));
  const hint = 'One element per line. Indent a line to nest it.';
  const fields = [
    !name && ['name', 'Name', { required: true }],
    ...settings.map(setting),
    noun && ['others', 'Other settings', { value: attributeText(others), placeholder: 'NAME=VALUE' }],
    children && ['children', children[0], { rows: 6, value: treeText(old.children), placeholder: children[1], hint }],
  ];
  const title = name ? `Edit ${name}` : `New ${noun}`;
  const submit = (values) => {
    if (!name && Object.hasOwn(objects[object], values.name)) throw new Error(`${noun} ${values.name} already exists`);
    const valueOf = (key) => (typeof values[key] === 'string' ? values[key] : values[key] === isOn(stored[key]) ? stored[key] : String(Number(values[key])));
    const attributes = [...settings.map(([key]) => [key, valueOf(key)]).filter(([, value]) => value), ...parseAttributes(values.others ?? '')];
    const content = { attributes, children: parseTree(values.children ?? '') };
    return planned(title, { kind: 'configure', version, object, name: name ?? values.name, content });
  };
  return { title, action: 'Preview', fields: fields.filter(Boolean), submit };
}

export const configuration = (conf) =>
  Object.entries(KINDS).map(([object, { title, noun }]) => {
    const remove = (name) => planned(`Delete ${name}`, { kind: 'configure', version: conf.version, object, name, content: null });
    const actions = ([name]) => [
      formButton('Edit', form(conf, object, name)),
      noun && formButton('Delete', { title: `Delete ${name}`, action: 'Preview', submit: () => remove(name) }),
    ];
    const columns = [
      ['Name', ([name]) => name],
      ['Settings', ([, { attributes }]) => attributeText(attributes)],
      ['Contents', ([, { children }]) => children.length > 0 && printed(treeText(children))],
      ['Actions', actions, 'actions'],
    ];
    const rows = Object.entries(conf.objects[object]);
    const header = h('header', {}, h('h2', {}, title), h('div', { class: 'tools' }, noun && formButton(`New ${noun}`, form(conf, object))));
    return h('section', { class: 'card', key: object }, header, rows.length ? table(title, columns, rows, ([name]) => name) : h('p', { class: 'empty' }, 'None.'));
  });
