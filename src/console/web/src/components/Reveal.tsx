import { Eye, EyeOff } from "lucide-preact";
import type { JSX } from "preact";

export function Reveal({
  revealed,
  onChange,
}: {
  revealed: boolean;
  onChange: (revealed: boolean) => void;
}): JSX.Element {
  return (
    <button type="button" class="button quiet" onClick={() => onChange(!revealed)}>
      {revealed ? <EyeOff /> : <Eye />}
      {revealed ? "Mask secret" : "Reveal secret"}
    </button>
  );
}
