// Remembers the filter, the order and the page of a list, to return to them after a deletion.

import { useEffect } from "./html.js";
import { pageUrl } from "./components.js";

const queries = new Map();
addEventListener("leveret-user", () => queries.clear());

/** The URL of a list as the user has last seen it. */
export const listUrl = (name) => pageUrl([name], queries.get(name));

/** Remember a list's query. If its page doesn't exist any more, go to the first one. */
export function useListQuery(name, query, response) {
  queries.set(name, query);
  const isPastEnd = response.error?.status === 400 && Number(query.page) > 1;
  useEffect(() => {
    if (isPastEnd) location.replace(pageUrl([name], { ...query, page: "" }));
  }, [isPastEnd]);
}
