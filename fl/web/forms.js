// Shows that a form is being sent. It never blocks a second click, because the server answers a repetition.
"use strict";
(() => {
  addEventListener("submit", (event) => {
    const form = event.target;
    if (event.defaultPrevented || form.method !== "post" || form.querySelector(".working")) return;
    const sign = document.createElement("span");
    sign.className = "working";
    sign.setAttribute("role", "status");
    sign.textContent = form.getAttribute("data-working") ?? "Working…";  // a field named dataset hides form.dataset
    if (event.submitter) event.submitter.parentElement.append(sign);
    else form.append(sign);
  });

  // The browser's Back button can restore the page as it was left.
  addEventListener("pageshow", (event) => {
    for (const sign of document.querySelectorAll(".working")) sign.remove();
    if (!event.persisted) return;
    // Sending it again is a new request, whose state must be checked. Its old key would only fetch the old answer.
    for (const key of document.querySelectorAll("input[name=form_key]")) {
      const bytes = crypto.getRandomValues(new Uint8Array(32));
      key.value = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
    }
  });
})();
