"""Arguments that YAML, the kubelet, bash or srun would interpret."""

ARGUMENTS = [
    "--lr", "1e-3", "5e4", "0o17", "010", "1_000", "y", "n", "null", "~", "2026-01-01", "", " a  b ", "--", ":", "=",
    "$(TASK_INDEX)", "$(UNSET)", "$$", "$", "${HOME}", "`true`", "*", "{a,b}", "#", "a: b", "it's", '"', "\\n", "\\",
    "a\nb\n", "a\r\nb", "\t", "\x1b\x7f", "\x85\xa0\u2028\ufeff", "gr\xf6\xdfe \U0001f600",
]  # fmt: skip
