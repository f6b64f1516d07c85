// A table with natural sorting, a filter, pages, and a toolbar that acts on the selected rows.

import { byName, count, sentence } from '../format.js';
import { PAGE_CHOICES, choose, chosen, isStale } from '../store.js';
import { h, present, valueOf } from './dom.js';
import { button, quiet } from './widgets.js';

const PAGE_SIZE = 25;
/** A shorter table has no filter. */
const FILTER_ROWS_MIN = 5;
/** Only such a word is broken to make a table fit. */
const LONG_WORD = /\S{11}/;

/** Unknown values sort first. @type {(a: string | number | null | undefined, b: string | number | null | undefined) => number} */
function compare(a, b) {
  return typeof a === 'number' && typeof b === 'number' ? a - b : byName(String(a ?? ''), String(b ?? ''));
}

/** One rendering of a table. @template Row */
class TableView {
  /** @param {Table<Row>} table */
  constructor(table) {
    this.table = table;
    this.columns = present(table.columns);
    this.actions = present(table.actions ?? []);
    this.filter = this.#chosen('filter', '');
    this.order = this.#chosen('order', table.order ?? { title: this.columns[0].title, descending: false });
    this.keys = this.#chosen('selection', /** @type {Set<string>} */ (new Set()));

    this.matches = this.#matchingRows();
    this.lastPage = Math.max(0, Math.ceil(this.matches.length / PAGE_SIZE) - 1);
    this.page = Math.min(this.#chosen('page', 0), this.lastPage);
    this.visible = this.matches.slice(this.page * PAGE_SIZE, (this.page + 1) * PAGE_SIZE);

    // A row that was deleted, or that the filter hides, loses its selection. Otherwise, it could return into a later action unnoticed.
    this.selected = this.keys.size > 0 ? this.matches.filter((row) => this.#isSelected(row)) : [];
    this.keys.clear();
    for (const row of this.selected) this.keys.add(this.#selectionKey(row));
  }

  /** @param {Row} row */
  #selectionKey(row) {
    return `${this.table.keyOf(row)} ${this.table.idOf?.(row) ?? ''}`;
  }

  /** @param {Row} row */
  #isSelected(row) {
    return this.keys.has(this.#selectionKey(row));
  }

  /** @type {<T>(name: string, fallback: T) => T} */
  #chosen(name, fallback) {
    return chosen(`${PAGE_CHOICES}${this.table.noun} ${name}`, fallback);
  }

  /** @type {(name: string, value: unknown) => void} */
  #choose(name, value) {
    choose(`${PAGE_CHOICES}${this.table.noun} ${name}`, value);
  }

  #matchingRows() {
    const words = this.filter.toLowerCase().split(/\s+/).filter(Boolean);
    /** @param {Row} row */
    const isMatch = (row) => {
      const text = this.columns
        .map((column) => column.value(row))
        .filter((value) => typeof value === 'string')
        .join(' ')
        .toLowerCase();
      return words.every((word) => text.includes(word));
    };

    const { rows, keyOf } = this.table;
    const { value } = this.columns.find(({ title }) => title === this.order.title) ?? this.columns[0];
    const sign = this.order.descending ? -1 : 1;
    return (words.length > 0 ? rows.filter(isMatch) : rows).toSorted(
      (a, b) => sign * (compare(value(a), value(b)) || byName(keyOf(a), keyOf(b))),
    );
  }

  /** @type {(rows: Row[], isSelected: boolean) => void} */
  #select(rows, isSelected) {
    const keys = new Set(this.keys);
    for (const key of rows.map((row) => this.#selectionKey(row))) {
      if (isSelected) keys.add(key);
      else keys.delete(key);
    }

    this.#choose('selection', keys);
  }

  /** @type {(label: string, rows: Row[]) => HTMLElement} */
  #checkbox(label, rows) {
    const checked = rows.length > 0 && rows.every((row) => this.#isSelected(row));
    return h('input', { type: 'checkbox', 'aria-label': label, checked, onchange: () => this.#select(rows, !checked) });
  }

  /** @param {RowAction<Row>} action */
  #actionButton({ label, one, many, applies = () => true, isUseful = () => true, danger }) {
    const rows = this.selected;
    const isEnabled = (many ? rows.length > 0 : rows.length === 1) && rows.every(applies) && isUseful(rows) && !isStale();
    const onclick = () => isEnabled && (many ? many(rows) : one?.(rows[0]));

    return h(
      'button',
      { key: label, class: danger && 'danger', 'data-action': label, 'aria-disabled': !isEnabled && 'true', onclick },
      label,
    );
  }

  toolbar() {
    const { noun, rows } = this.table;
    /** @param {Event} event */
    const oninput = (event) => {
      const text = valueOf(event);
      this.#choose('filter', text);
      this.#choose('page', 0);
    };

    const hasFilter = rows.length >= FILTER_ROWS_MIN || this.filter !== '';
    const filter =
      hasFilter && h('input', { type: 'search', value: this.filter, placeholder: 'Filter', 'aria-label': `Filter ${noun}`, oninput });
    const summary = h(
      'span',
      { class: 'quiet', role: 'status' },
      this.selected.length > 0 ? `${count(this.selected.length)} selected` : 'Select a row',
    );
    const selectsMore = this.selected.length > 1 && this.selected.length < this.matches.length && this.lastPage > 0;
    const selectAll = selectsMore && button(`Select all ${count(this.matches.length)}`, () => this.#select(this.matches, true), 'link');
    const selectNone = this.selected.length > 1 && button('Select none', () => this.#choose('selection', new Set()), 'link');
    const attributes = { class: 'row-actions', role: 'group', 'aria-label': `Actions on the selected ${noun}` };
    const actions =
      this.actions.length > 0 &&
      h(
        'div',
        attributes,
        this.actions.map((action) => this.#actionButton(action)),
        summary,
        selectAll,
        selectNone,
      );

    return (filter || actions) && h('div', { class: 'toolbar' }, actions, filter);
  }

  /** @param {Column<Row>} column */
  #classOf({ numeric, secondary }) {
    return present([numeric && 'number', secondary && 'secondary']).join(' ') || null;
  }

  head() {
    const cells = this.columns.map((column) => {
      const { title } = column;
      const isSorted = this.order.title === title;
      const onclick = () => this.#choose('order', { title, descending: isSorted ? !this.order.descending : Boolean(column.numeric) });
      const direction = isSorted && (this.order.descending ? 'descending' : 'ascending');

      return h(
        'th',
        { key: title, scope: 'col', class: this.#classOf(column), 'aria-sort': direction },
        h('button', { 'data-sort': title, onclick }, title),
      );
    });

    return h(
      'tr',
      {},
      this.actions.length > 0 && h('td', { class: 'select' }, this.#checkbox('Select all on this page', this.visible)),
      cells,
    );
  }

  /** @param {Row} row */
  row(row) {
    const key = this.table.keyOf(row);
    const isSelectable = this.actions.length > 0;
    const isSelected = this.#isSelected(row);

    const cells = this.columns.map((column, index) => {
      const classes = present([this.#classOf(column), !LONG_WORD.test(String(column.value(row))) && 'unbroken']).join(' ');
      const attributes = { key: column.title, scope: index === 0 && 'row', class: classes, 'data-title': column.title };
      return h(index === 0 ? 'th' : 'td', attributes, (column.cell ?? column.value)(row));
    });

    /** @param {MouseEvent} event */
    const onclick = ({ target }) => {
      const isOnControl = target instanceof Element && target.closest('a, button, input');
      if (isSelectable && !isOnControl && !getSelection()?.toString()) this.#select([row], !isSelected);
    };

    const checkbox = isSelectable && h('td', { class: 'select' }, this.#checkbox(`Select ${key}`, [row]));
    return h('tr', { key, class: isSelected && 'selected', onclick }, checkbox, cells);
  }

  pager() {
    /** @type {(text: string, page: number) => HTMLElement} */
    const turn = (text, page) => {
      const exists = page >= 0 && page <= this.lastPage;
      return h(
        'button',
        { key: text, 'data-action': text, 'aria-disabled': !exists && 'true', onclick: () => exists && this.#choose('page', page) },
        text,
      );
    };

    const first = this.page * PAGE_SIZE;
    const range = quiet(`${count(first + 1)}–${count(first + this.visible.length)} of ${count(this.matches.length)}`);
    return this.lastPage > 0 && h('div', { class: 'pager' }, range, turn('Previous', this.page - 1), turn('Next', this.page + 1));
  }
}

/** @type {<Row>(table: Table<Row>) => Child} */
export function dataTable(table) {
  const view = new TableView(table);
  if (table.rows.length === 0) return h('div', { class: 'blank' }, table.empty);

  const body = h(
    'tbody',
    {},
    view.visible.map((row) => view.row(row)),
  );
  return [
    view.toolbar(),
    h('table', { class: 'data', 'aria-label': sentence(table.noun) }, h('thead', {}, view.head()), body),
    view.matches.length === 0 && h('p', { class: 'empty' }, `No ${table.noun} match the filter.`),
    view.pager(),
  ];
}
