"use strict";
// Makes the open page equal to a freshly rendered one. It compares the whole body, so no template marks regions.
//
// An element that both pages have stays in the document, and so keeps its focus, scroll position, typed text and ticks.
// There are two exceptions to equality, and the page marks both as outdated:
// - A form that changes something is frozen while it is in use, so that it sends the state that the user has read.
// - An element that the fresh page lacks stays for as long as it contains input, or a frozen form.
const morph = (() => {
  const OWN = "#pulse, #tip, #restored";  // the scripts fill the first two, and the server renders the last only once
  const isRestored = document.getElementById("restored") !== null;  // the server has filled in a form after a sign-in
  const sent = new WeakSet();
  addEventListener("submit", (event) => sent.add(event.target));

  const isEdited = (field) => {
    if (field.type === "checkbox" || field.type === "radio") return field.checked !== field.defaultChecked;
    if (field.type === "select-one") {
      const preset = [...field.options].findIndex((option) => option.defaultSelected);
      return field.length > 0 && field.selectedIndex !== Math.max(0, preset);
    }
    return field.value !== field.defaultValue;
  };
  const isInUse = (form) => {
    const fold = form.closest("details.act");
    return sent.has(form) || (fold ? fold.open : isRestored || form.contains(document.activeElement));
  };
  const editedFields = () => [...document.querySelectorAll("input, textarea, select")].filter(isEdited);
  const changesSomething = (form) => form?.getAttribute("method") === "post";

  // Siblings with the same key correspond to each other, in order.
  const keyOf = (node) => {
    if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
    const named = (element, ...names) => names.map((name) => element?.getAttribute(name));
    const parts = [node.nodeName, ...named(node, "id", "aria-label", "aria-labelledby", "action", "name", "rel")];
    if (node.matches("option, [type=checkbox], [type=radio]")) parts.push(node.value);
    else if (node.matches("tr, li")) parts.push(...named(node.querySelector("a"), "href"));
    else if (node.matches("details.act")) parts.push(node.firstElementChild.textContent, ...named(node.querySelector("form"), "action"));
    else if (node.matches("div, p, section, form, details")) parts.push(node.classList[0]);
    return parts.join("|");
  };

  const copyAttributes = (element, fresh) => {
    const isUsers = (name) => name === "open";
    for (const name of element.getAttributeNames()) {
      if (!fresh.hasAttribute(name) && !isUsers(name)) element.removeAttribute(name);
    }
    for (const { name, value } of fresh.attributes) {
      if (element.getAttribute(name) !== value && !isUsers(name)) element.setAttribute(name, value);
    }
  };

  // What a form would do. Its idempotency key differs at each rendering.
  const meaningOf = (form) => {
    const parts = form.querySelectorAll("p, [type=hidden]:not([name=form_key], [name=csrf]), [type=checkbox]");
    return JSON.stringify([...parts].map((part) => part.value ?? part.textContent));
  };

  const update = (node, fresh, kept) => {
    if (node.nodeType !== Node.ELEMENT_NODE) {
      if (node.nodeValue !== fresh.nodeValue) node.nodeValue = fresh.nodeValue;
    } else if (kept.forms.includes(node)) {
      if (meaningOf(node) === meaningOf(fresh)) delete node.dataset.outdated;
      else node.dataset.outdated ??= kept.time;
    } else if (!node.matches(OWN) && !node.isEqualNode(fresh)) {
      copyAttributes(node, fresh);
      updateChildren(node, fresh, kept);
    }
  };

  const updateChildren = (parent, fresh, kept) => {
    const unmatched = new Map();
    for (const node of parent.childNodes) {
      const key = keyOf(node);
      if (!unmatched.has(key)) unmatched.set(key, []);
      unmatched.get(key).push(node);
    }
    const pairs = [...fresh.childNodes].map((wanted) => [unmatched.get(keyOf(wanted))?.shift(), wanted]);
    const matched = new Set(pairs.map(([node]) => node));
    for (const node of [...unmatched.values()].flat()) {
      if (node.matches?.(OWN)) continue;
      if (!kept.all.some((element) => node.contains(element))) {
        node.remove();
        continue;
      }
      for (const element of [node, ...kept.forms.filter((form) => node.contains(form))]) element.dataset.outdated ??= kept.time;
    }
    // Elements are placed first, because one that moves loses its scroll position, and text can move around it.
    let place = parent.firstElementChild;
    for (const [node] of pairs.filter(([node]) => node?.nodeType === Node.ELEMENT_NODE)) {
      while (place && !matched.has(place)) place = place.nextElementSibling;
      if (node === place) place = place.nextElementSibling;
      else parent.insertBefore(node, place);
    }
    let previous = null;
    for (const [node, wanted] of pairs) {
      if (node) update(node, wanted, kept);
      const placed = node ?? wanted;
      const next = previous ? previous.nextSibling : parent.firstChild;
      if (placed !== next && node?.nodeType !== Node.ELEMENT_NODE) parent.insertBefore(placed, next);
      previous = placed;
    }
  };

  const inUse = () => {
    const fields = editedFields().filter((field) => !field.closest("details.act:not([open])"));
    const isEditedForm = (form) => fields.some((field) => field.form === form);
    const forms = [...document.forms].filter((form) => changesSomething(form) && (isInUse(form) || isEditedForm(form)));
    return { forms, all: [...forms, ...fields] };
  };

  return {
    hasInput: () => isRestored || editedFields().length > 0,
    // Takes the new elements out of `fresh`, which was rendered at `time`.
    to: (fresh, time) => {
      const focused = document.activeElement;
      document.title = fresh.title;
      updateChildren(document.body, fresh.body, { ...inUse(), time });
      if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
    },
  };
})();
