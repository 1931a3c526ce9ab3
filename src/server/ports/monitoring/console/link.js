// Shows the link to the page for keys, if this node has the HTTP API.

import { byId } from './elements.js';

/** @type {{http: number, api: number | null}} */
const ports = await (await fetch('ports.json')).json();

if (ports.api !== null) {
  // A container publishes its ports under other numbers. The compose file keeps the distance between them.
  const shift = location.port ? Number(location.port) - ports.http : 0;
  byId('browse').setAttribute('href', `//${location.hostname}:${ports.api + shift}/browse/`);
  byId('browse').hidden = false;
}
