import type { JSX } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { loginReason } from "../client";
import { ErrorNotice, Notice, Prose } from "../components/states";
import { useAction } from "../hooks";
import { logIn } from "../login";
import { editing, useSession } from "../session";

export function LoginView(): JSX.Element {
  const action = useAction();
  const { loginBlocked } = useSession();
  const first = useRef<HTMLInputElement>(null);
  // After the paint, this could take the focus from the password while that is being filled in.
  useLayoutEffect(() => {
    document.title = "Log in · Quorate";
    editing.value = false;
    first.current?.focus();
  }, []);
  const submit = (event: SubmitEvent): void => {
    event.preventDefault();
    const data = new FormData(event.currentTarget as HTMLFormElement);
    action.run(() => logIn(String(data.get("user")), String(data.get("password"))));
  };
  return (
    <main class="centered">
      <form class="card login" onSubmit={submit}>
        <img src="icon.svg" alt="" width="40" height="40" />
        <div>
          <h1>Log in to Quorate</h1>
          <p class="muted">As a user of this cluster. You will see what your roles allow.</p>
        </div>
        {loginReason.value && (
          <Notice tone="info" title="A login is needed">
            <Prose text={loginReason.value} />
          </Notice>
        )}
        <label>
          User
          <input ref={first} name="user" required autocomplete="username" autocapitalize="off" spellcheck={false} />
        </label>
        <label>
          Password
          <input name="password" type="password" required autocomplete="current-password" />
        </label>
        {loginBlocked ? (
          <Notice tone="critical" title="The cluster has no leader">
            A login needs a quorum. Start members until a majority runs and can reach each other.
          </Notice>
        ) : (
          action.error && <ErrorNotice error={action.error} />
        )}
        <button type="submit" class="button primary" aria-busy={action.busy}>
          {action.busy && <span class="spinner" />}
          Log in
        </button>
      </form>
    </main>
  );
}
