// Runs Perfetto's trace processor, as its web page carries it, behind standard input and output.
//
// The argument is the folder of that page. It is made for a worker of a browser: what it asks of one is here.
"use strict";
const fs = require("fs");
const path = require("path");

const page = process.argv[2];
globalThis.XMLHttpRequest = class {
  open(method, address) {
    this.file = path.join(page, path.basename(address));
  }
  send() {
    this.response = new Uint8Array(fs.readFileSync(this.file)).buffer;
  }
};
globalThis.WorkerGlobalScope = function () {};
globalThis.self = globalThis;
globalThis.location = { href: "" };
// It would take itself for a program of Node.js otherwise, which it was not built for.
process.type = "renderer";
// Standard output is for answers.
console.log = console.info = console.warn = console.error;

require(path.join(page, "engine_bundle.js"));
const port = { postMessage: (answer) => fs.writeSync(1, answer) };
self.onmessage({ data: port });
process.stdin.on("data", (request) => port.onmessage({ data: new Uint8Array(request) }));
