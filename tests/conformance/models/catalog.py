"""The programs and what is expected of them. Modules are imported on use, because one needs keras-hub."""

import dataclasses
import importlib
from collections.abc import Callable

LAYOUTS = ("workers", "rounds")


@dataclasses.dataclass(frozen=True)
class Program:
    """A function from `Inputs` to a compiled model and its data.

    Attributes:
        module: The module that defines it.
        title: Its description in the documentation.
        serial: The layouts in which it is not data-parallel.
    """

    module: str
    title: str
    serial: tuple[str, ...] = ()


PROGRAMS = {
    "two_tower": Program("recommenders", "Two-tower retrieval, summed in-batch loss"),
    "hard_negatives": Program("recommenders", "Retrieval with keras-rs hard negatives and corrections"),
    "multi_task": Program("recommenders", "Retrieval and rating behind `StringLookup`"),
    "dcn": Program("recommenders", "DCN (keras-rs)"),
    "dlrm": Program("recommenders", "DLRM (keras-rs)"),
    "pairwise_ranking": Program("recommenders", "Pairwise ranking with NDCG and MRR (keras-rs)"),
    "listwise_ranking": Program("recommenders", "ListMLE ranking with MAP (keras-rs)"),
    "gru4rec": Program("recommenders", "GRU4Rec"),
    "sasrec": Program("transformers", "SASRec (keras-hub layers)"),
    "gpt2": Program("transformers", "GPT-2, 50,257 classes (keras-hub)"),
    "llama": Program("transformers", "Llama, 32,000 classes (keras-hub)"),
    "gemma_lora": Program("transformers", "Gemma with LoRA (keras-hub)"),
    "bert_classifier": Program("transformers", "BERT classifier (keras-hub)"),
    "masked_lm": Program("transformers", "BERT masked language model (keras-hub)"),
    "vit": Program("transformers", "ViT classifier (keras-hub)"),
    "translation": Program("transformers", "Translation, token-normalized loss (keras-hub layers)"),
    "simclr": Program("representations", "SimCLR"),
    "clip": Program("representations", "CLIP with a learned temperature"),
    "byol": Program("representations", "BYOL"),
    "barlow_twins": Program("representations", "Barlow Twins"),
    "distillation": Program("representations", "Knowledge distillation"),
    "vae": Program("generative", "VAE"),
    "vq_vae": Program("generative", "VQ-VAE"),
    "ddim": Program("generative", "DDIM with an averaged copy"),
    "simultaneous_gan": Program("generative", "DCGAN, simultaneous updates"),
    "dcgan": Program("generative", "DCGAN, alternating updates", serial=("rounds",)),
    "wgan_gp": Program("generative", "WGAN-GP", serial=("rounds",)),
}


def load(name: str) -> Callable:
    """Returns the function of a program."""
    return getattr(importlib.import_module(f"tests.conformance.models.{PROGRAMS[name].module}"), name)
