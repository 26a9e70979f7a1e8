"use strict";
// The server renders the whole page anew; its main part takes the place of the old one.
const PERIOD_MS = 2000;

async function refresh() {
  try {
    if (document.hidden) return;
    const answer = await fetch("/", {signal: AbortSignal.timeout(5 * PERIOD_MS)});
    if (!answer.ok) throw new Error(answer.statusText);
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    document.title = page.title;
    document.querySelector("main").replaceWith(page.querySelector("main"));
  } catch {
    document.title = "no answer - quorate";
    document.querySelector(".lost").hidden = false;
  } finally {
    setTimeout(refresh, PERIOD_MS);
  }
}

setTimeout(refresh, PERIOD_MS);
