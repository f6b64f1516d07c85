// Validates a dashboard against the types that Grafana publishes (@grafana/schema): node grafana.mjs DASHBOARD.json
import { readFileSync } from "node:fs";
import Ajv from "ajv";
import { createGenerator } from "ts-json-schema-generator";

const dashboard = JSON.parse(readFileSync(process.argv[2], "utf8"));
let [checked, faults] = [0, 0];

function validate(file, type, values) {
  const path = `node_modules/@grafana/schema/dist/types/raw/${file}/x/types.gen.d.ts`;
  const schema = createGenerator({ path, type, skipTypeCheck: true, expose: "all" }).createSchema(type);
  const fits = new Ajv({ strict: false, allErrors: true }).compile(schema);
  for (const [name, value] of values) {
    checked += 1;
    for (const error of fits(value) ? [] : fits.errors) {
      faults += 1;
      console.log(`${name}${error.instancePath}: ${error.message} ${JSON.stringify(error.params)}`);
    }
  }
}

const of = (type) => dashboard.panels.filter((panel) => panel.type === type);
const options = (type) => of(type).filter((panel) => panel.options).map((panel) => [panel.title, panel.options]);
validate("dashboard", "Dashboard", [["dashboard", { ...dashboard, panels: [] }]]);
validate("dashboard", "RowPanel", of("row").map((panel) => [panel.title, panel]));
validate("dashboard", "Panel", dashboard.panels.filter((panel) => panel.type !== "row").map((panel) => [panel.title, panel]));
validate("composable/stat/panelcfg", "Options", options("stat"));
validate("composable/timeseries/panelcfg", "Options", options("timeseries"));
console.log(`${checked} parts, ${faults} faults`);
process.exit(faults ? 1 : 0);
