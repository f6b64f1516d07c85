// The types that the widgets share.

/** Anything that can be displayed. Null, undefined, booleans and empty strings are skipped. */
type Child = Node | string | number | boolean | null | undefined | readonly Child[];

/** A list in which conditional entries may be left false. */
type Sparse<T> = readonly (T | false | null | undefined | '')[];

type Handlers = { [Name in keyof GlobalEventHandlersEventMap as `on${Name}`]?: (event: GlobalEventHandlersEventMap[Name]) => unknown };

type Attributes = Handlers & { [name: string]: unknown };

/** The result of the latest requests for one path. Both fields are set if an update has failed. */
interface Loaded<T> {
  data?: T;
  error?: import('../api.js').Failure;
}

interface DialogContent {
  title: string;
  body: Child;
  buttons?: Child;
  dismiss?: string;
  wide?: boolean;
}

interface Choice {
  value: string;
  label: string;
  detail?: Child;
  disabled?: boolean;
}

interface Field {
  name: string;
  label: string;
  /** An input's type, or `select`, `radios`, `checkboxes` or `textarea`. */
  type?: string;
  hint?: Child;
  /** The initial value. */
  value?: string | number | boolean | readonly string[];
  choices?: readonly Choice[];
  /** What to show if there are no choices. */
  empty?: Child;
  required?: boolean;
  placeholder?: string;
  attributes?: Attributes;
}

interface Form {
  title: string;
  /** The text of the submit button. */
  action: string;
  /** A function is called on every redraw. */
  intro?: Child | (() => Child);
  warning?: Child;
  danger?: boolean;
  /** Called on every redraw, so the fields can depend on each other and on loaded data. */
  fields?: (values: import('../ui/fields.js').Values) => Sparse<Field>;
  /** If the result is a function, it supplies the dialog's next content. `report` shows the progress. */
  submit: (values: import('../ui/fields.js').Values, report?: (progress: Child) => void) => unknown;
}

interface Column<Row> {
  title: string;
  /** What the column is sorted and filtered by. It is also displayed, unless there is a `cell`. */
  value: (row: Row) => string | number | null | undefined;
  cell?: (row: Row) => Child;
  numeric?: boolean;
  /** Less prominent on narrow screens. */
  secondary?: boolean;
}

/** A toolbar button. It has `one` if it needs exactly one selected row, and `many` if it takes any number. */
interface RowAction<Row> {
  label: string;
  one?: (row: Row) => unknown;
  many?: (rows: Row[]) => unknown;
  /** Each selected row must satisfy this. */
  applies?: (row: Row) => boolean;
  /** The selection as a whole must satisfy this. */
  isUseful?: (rows: Row[]) => boolean;
  danger?: boolean;
}

interface Table<Row> {
  /** A plural noun, such as `volumes`. */
  noun: string;
  rows: readonly Row[];
  keyOf: (row: Row) => string;
  /** Tells a row from another one that later has its key, and must not inherit its selection. */
  idOf?: (row: Row) => string | undefined;
  columns: Sparse<Column<Row>>;
  actions?: Sparse<RowAction<Row>>;
  /** The initial order. The default is the first column, ascending. */
  order?: Order;
  empty: Child;
}

interface Order {
  title: string;
  descending: boolean;
}

interface Page {
  title: string;
  /** The list to which this page belongs, as its title and address. */
  parent?: [string, string];
  badge?: Child;
  description?: Child;
  tools?: Child;
  body: Child;
}

/** How a chart formats and scales the history columns whose names end in `suffix`. */
interface ChartUnit {
  suffix: string;
  title: string;
  format: (value: number | null) => string;
  base: number;
  /** The lowest maximum of the axis. */
  least: number;
}

/** A card of the cluster page. Its health is the worst of its entries. Without entries it is omitted, unless `shown` overrides that. */
interface Section {
  id: string;
  title: string;
  draw: (overview: Api.Overview) => Child;
  entries?: (overview: Api.Overview) => readonly object[];
  shown?: (overview: Api.Overview) => boolean;
  summary?: (overview: Api.Overview) => string;
  tools?: (overview: Api.Overview) => Child;
}

/** A column of the cluster page's tables: its title, its cell and its class. */
type PlainColumn<Row> = [string, (row: Row) => Child, string?];
