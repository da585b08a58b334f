// The user's permissions, so that a page offers no action that would be refused.

import { useEffect, useState } from "./html.js";
import { get } from "./api.js";

/** If the node can't tell, everything is offered, and the action itself reports the problem. */
const ALL_RIGHTS = { configure: true, write: true, read: true, publish: true };

/** Return the rights for the queue or exchange at `apiPath`. None is set until they are known. */
export function useRights(apiPath) {
  const [rights, setRights] = useState({});
  useEffect(() => {
    get(`${apiPath}/rights`).then(setRights, () => setRights(ALL_RIGHTS));
  }, [apiPath]);
  return rights;
}
