import type { FilterInput, Status } from "./api";
import { STATUS_NAMES } from "./status";

const AGES_S = { "Any time": 0, "1 minute": 60, "1 hour": 3_600, "1 day": 86_400 };

export function Search({
  filter,
  onChange,
}: {
  filter: FilterInput;
  onChange: (filter: FilterInput) => void;
}) {
  return (
    <search>
      <label>
        Status
        <select
          name="status"
          value={filter.status ?? ""}
          onChange={({ target }) => onChange({ ...filter, status: (target.value as Status | "") || null })}
        >
          <option value="">All</option>
          {Object.entries(STATUS_NAMES).map(([status, name]) => (
            <option key={status} value={status}>
              {name}
            </option>
          ))}
        </select>
      </label>
      <label>
        Unchanged for
        <select
          name="age"
          value={filter.age_s}
          onChange={({ target }) => onChange({ ...filter, age_s: Number(target.value) })}
        >
          {Object.entries(AGES_S).map(([name, seconds]) => (
            <option key={seconds} value={seconds}>
              {name}
            </option>
          ))}
        </select>
      </label>
    </search>
  );
}
