"""Desktop notifications through each system's own tool. Text is passed as data, never as part of a script.

The macOS and Windows commands are tested only against fakes.
"""

import html
import os
import shutil
import subprocess
import sys

from p2ptrain.protocol.types import clean

CHARS_MAX = 400
TIMEOUT_S = 15.0
"""PowerShell can take several seconds to start."""

BUS = "org.freedesktop.Notifications"

APPLESCRIPT = "on run argv\ndisplay notification (item 2 of argv) with title (item 1 of argv)\nend run"

POWERSHELL = (
    "$ErrorActionPreference = 'Stop'; "
    "$toasts = [Windows.UI.Notifications.ToastNotificationManager, Windows.UI.Notifications, "
    "ContentType = WindowsRuntime]; "
    "$xml = $toasts::GetTemplateContent([Windows.UI.Notifications.ToastTemplateType]::ToastText02); "
    "$xml.SelectSingleNode('//text[@id=1]').InnerText = $env:TOAST_TITLE; "
    "$xml.SelectSingleNode('//text[@id=2]').InnerText = $env:TOAST_BODY; "
    r"$app = '{1AC14E77-02E7-4E5D-B744-2EB1AE5198B7}\WindowsPowerShell\v1.0\powershell.exe'; "
    "$toasts::CreateToastNotifier($app).Show([Windows.UI.Notifications.ToastNotification]::new($xml))"
)
"""Windows shows toasts only for registered applications, so they appear under PowerShell's name."""


def show_notification(swarm: str, text: str, system: str = sys.platform) -> str:
    """Show a notification, and return an error message or an empty string. This blocks."""
    title, body = f"p2ptrain: {clean(swarm)}", clean(text, CHARS_MAX)
    command = _command(title, body, system)
    try:
        done = subprocess.run(
            command,
            env=os.environ | {"TOAST_TITLE": title, "TOAST_BODY": body},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT_S,
            creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"{command[0]} does not respond"
    except (OSError, UnicodeError) as error:
        return f"{command[0]} cannot be run: {error}"
    return f"{command[0]}: {done.stderr.decode(errors='replace').strip()[:200]}" if done.returncode else ""


def _command(title: str, body: str, system: str) -> list[str]:
    if system == "win32":
        return ["powershell.exe", "-NoProfile", "-NonInteractive", "-Command", POWERSHELL]
    if system == "darwin":
        return ["osascript", "-e", APPLESCRIPT, "--", title, body]
    body = html.escape(body, quote=False)  # desktops read the body, but not the title, as markup
    if shutil.which("busctl"):
        call = BUS, f"/{BUS.replace('.', '/')}", BUS, "Notify", "susssasa{sv}i"
        return ["busctl", "--user", "--", "call", *call, "p2ptrain", "0", "", title, body, "0", "0", "-1"]
    return ["notify-send", "--", title, body.replace("\\", "\\\\")]  # it expands escapes such as \074
