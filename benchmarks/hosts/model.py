"""The sizes of a model whose layers sleep, as a host does while an accelerator computes."""

WIDTH, DEPTH, ROWS = 512, 8, 8
FORWARD_SECONDS, BACKWARD_SECONDS = 0.01, 0.02
GRADIENT_BYTES = 4 * DEPTH * (WIDTH + 1) * WIDTH
SAVE_STEPS = 20
