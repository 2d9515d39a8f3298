// Records the sockets of a page, and each list of notes that it has shown. A socket with `isDead` loses all frames.
window.sockets = [];
window.WebSocket = class extends WebSocket {
  constructor(...parameters) {
    super(...parameters);
    sockets.push(this);
    this.addEventListener("message", (event) => {
      if (this.isDead) event.stopImmediatePropagation();
      else this.hasSeenNotes ||= Array.isArray(JSON.parse(event.data).value);
    });
  }

  send(text) {
    if (!this.isDead) super.send(text);
  }

  close() {
    if (!this.isDead) super.close();
  }
};

window.shown = [];
window.wasAlone = false;
new MutationObserver(() => {
  const list = Array.from(window.notes?.children ?? [], (note) => note.textContent).join(" ");
  if (list !== shown.at(-1)) shown.push(list);
  wasAlone ||= window.present?.textContent === "1 here";
}).observe(document, { childList: true, subtree: true, characterData: true });

// React tracks the property `value` of the element, and would ignore an event after a plain assignment.
window.type = (text) => {
  const input = document.querySelector("input");
  Object.getOwnPropertyDescriptor(HTMLInputElement.prototype, "value").set.call(input, text);
  input.dispatchEvent(new Event("input", { bubbles: true }));
};
