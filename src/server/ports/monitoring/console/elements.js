// Creates elements and updates them in place. Strings always become text, never markup.

const elementsById = new Map([...document.querySelectorAll('[id]')].map((found) => [found.id, found]));

/**
 * An element of index.html.
 * @param {string} id
 */
export function byId(id) {
  return /** @type {HTMLElement} */ (elementsById.get(id));
}

/** @param {string} name @param {string} className @param {...(Node | string)} children */
export function element(name, className = '', ...children) {
  const made = document.createElement(name);
  if (className) made.className = className;
  made.append(...children);
  return made;
}

/** @param {Node} node @param {string} text */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/** @param {Element} node @param {string} name @param {string | null} value */
export function setAttribute(node, name, value) {
  if (value === null) node.removeAttribute(name);
  else if (node.getAttribute(name) !== value) node.setAttribute(name, value);
}

/** @param {HTMLElement} node @param {boolean} hidden */
export function setHidden(node, hidden) {
  if (node.hidden !== hidden) node.hidden = hidden;
}

/** @param {HTMLElement} node @param {string} property @param {string} value */
export function setStyle(node, property, value) {
  if (node.style.getPropertyValue(property) !== value) node.style.setProperty(property, value);
}

/**
 * The children of one element, one for each item. An item with the same key keeps its element.
 * @template Key
 * @template {{root: Element}} Entry
 */
export class KeyedList {
  /** @param {Element} parent @param {(key: Key) => Entry} create */
  constructor(parent, create) {
    this.parent = parent;
    this.create = create;
    /** @type {Map<Key, Entry>} */
    this.entries = new Map();
  }

  /**
   * @template Item
   * @param {Item[]} items
   * @param {(item: Item, place: number) => Key} keyOf
   * @param {(entry: Entry, item: Item, place: number) => void} fill
   */
  update(items, keyOf, fill) {
    const keys = items.map(keyOf);
    this.removeAllBut(new Set(keys));
    items.forEach((item, place) => fill(this.entryAt(keys[place], place), item, place));
  }

  /** @param {Set<Key>} keys */
  removeAllBut(keys) {
    for (const [key, entry] of this.entries) {
      if (keys.has(key)) continue;
      entry.root.remove();
      this.entries.delete(key);
    }
  }

  /** @param {Key} key @param {number} place */
  entryAt(key, place) {
    let entry = this.entries.get(key);
    if (!entry) {
      entry = this.create(key);
      this.entries.set(key, entry);
    }
    const there = this.parent.children[place];
    if (there !== entry.root) this.parent.insertBefore(entry.root, there ?? null);
    return entry;
  }
}

/**
 * The key for items without an id.
 * @param {unknown} item
 * @param {number} place
 */
export function keyOfPlace(item, place) {
  return place;
}
