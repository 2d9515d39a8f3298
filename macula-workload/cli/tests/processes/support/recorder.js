// Helpers of the test, and a record of what a page has shown.
window.texts = (selector) => Array.from(document.querySelectorAll(selector), (it) => it.textContent);

// Each text of a streaming answer, and the number of messages after each change of the page.
window.streamed = new Set();
window.counts = [];
new MutationObserver(() => {
  for (const text of texts(".streaming")) streamed.add(text);
  const count = texts(".text").length;
  if (count !== counts.at(-1)) counts.push(count);
}).observe(document, { childList: true, subtree: true, characterData: true });
