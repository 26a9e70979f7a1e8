"use strict";

// Highlights the bar and the table rows of an operation together.
function light(event) {
  const chosen = event.target.closest?.("[data-operation]")?.dataset.operation;
  for (const each of document.querySelectorAll("[data-operation]")) {
    each.classList.toggle("lit", each.dataset.operation === chosen);
  }
}
document.addEventListener("mouseover", light);
document.addEventListener("focusin", light);

// Following a link to a row expands the table that contains the row.
function open() {
  const target = location.hash && document.getElementById(decodeURIComponent(location.hash.slice(1)));
  const table = target && target.closest("details");
  if (table && !table.open) {
    table.open = true;
    target.scrollIntoView({ block: "center" });
  }
}
addEventListener("hashchange", open);
open();

// Expand all tables before printing, because they cannot be expanded on paper.
addEventListener("beforeprint", () => {
  for (const each of document.querySelectorAll("details")) each.open = true;
});
