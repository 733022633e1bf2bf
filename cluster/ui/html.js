// Exports Preact together with htm, whose tagged templates replace JSX and need no build step.
import htm from "./vendor/htm.js";
import { h } from "./vendor/preact.js";

export const html = htm.bind(h);
export { render } from "./vendor/preact.js";
export { useEffect, useId, useReducer, useRef, useState } from "./vendor/hooks.js";
