"""The programs and what is expected of them.

A program is a function from `Inputs` to a compiled model and its examples.
"""

from tests.conformance.papers import (
    custom_layers,
    generative,
    losses,
    optimization,
    reinforcement,
    robustness,
    self_supervised,
)

SYNCHRONOUS_LAYOUTS = ("mirrored 2", "workers")
LAYOUTS = (*SYNCHRONOUS_LAYOUTS, "rounds")

_NAMES = {
    losses: """cox listnet ranknet focal ohem class_balanced soft_f1 concordance supcon triplet n_pairs
        dice_multi_output masked_tagger""",
    custom_layers: """arcface center_loss mixture_of_experts crf style_transfer recurrent_dropout nested_function
        prototypical sampled_softmax""",
    self_supervised: "vicreg swav dino moco nnclr fixmatch mean_teacher vat",
    robustness: "coral mmd dann irm group_dro fgsm mixup cutmix manifold_mixup keras_mixup keras_cutmix",
    generative: """r1_penalty path_length relativistic_gan minibatch_stddev delayed_generator vq_vae_ema beta_tcvae
        sliced_wasserstein""",
    reinforcement: "ppo dqn",
    optimization: "pinn uncertainty_weighting gradnorm pcgrad dp_sgd ewc accumulation skip_non_finite flooding",
}
PROGRAMS = {name: getattr(module, name) for module, names in _NAMES.items() for name in names.split()}

# The first needs a static batch size. The others have several outputs, whose logged losses Keras 3.16 weights a final
# partial batch in as one example; see docs/contributing/coverage.md.
DROP_REMAINDER = {"n_pairs", "dann", "dice_multi_output"}
# These programs define no evaluation.
TRAINING_ONLY = {
    "r1_penalty",
    "path_length",
    "relativistic_gan",
    "minibatch_stddev",
    "delayed_generator",
    "ppo",
}

# For each layout, the programs that are not data-parallel there.
SERIAL: dict[str, tuple[str, ...]] = {
    "mirrored 2": ("path_length", "dp_sgd"),
    "workers": ("path_length", "dp_sgd"),
    "rounds": tuple(
        """center_loss recurrent_dropout nested_function prototypical swav nnclr mean_teacher coral mmd
        mixup cutmix manifold_mixup keras_mixup keras_cutmix r1_penalty path_length relativistic_gan
        minibatch_stddev delayed_generator beta_tcvae sliced_wasserstein ppo dqn gradnorm dp_sgd
        accumulation skip_non_finite focal""".split()
    ),
}
