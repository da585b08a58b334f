// What limits a queue.

import { html, useEffect, useState } from "./html.js";
import { get } from "./api.js";

const AGAIN_AFTER_MS = 5000;

export function Diagnosis({ place }) {
  const [seen, setSeen] = useState({});
  useEffect(() => {
    let timer = 0;
    const look = async () => {
      const found = document.hidden ? null : await get(`${place}/diagnosis`).catch((error) => ({ error }));
      if (timer === null) return;
      if (found) setSeen(found);
      timer = setTimeout(look, AGAIN_AFTER_MS);
    };
    look();
    return () => {
      clearTimeout(timer);
      timer = null;
    };
  }, [place]);
  return html`<section class="diagnosis"><h2>Why is it slow?</h2>
    ${seen.error && html`<p class="quiet">${seen.error.message}</p>`}
    ${seen.causes?.map((one, number) => html`<p key=${number}><strong>${one.text}</strong> ${one.remedy}</p>`)}
    ${!seen.error && html`<p class="quiet">${seen.summary ?? "Watching the queue for a second …"}</p>`}
  </section>`;
}
