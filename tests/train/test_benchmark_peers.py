"""The peers of the speed benchmarks compute what this package's model and optimizer do."""

import pytest
import torch
import torch.nn.functional as F

from benchmarks.train import peer_plain
from benchmarks.train.peer_optimizer import PeerOptimizer, stacked_matrices
from moe_fragment import FragmentMoeConfig, FragmentMoeForCausalLM
from moe_fragment.settings.train import TrainConfig
from tests.train.runs import MODELS


@pytest.mark.parametrize("name", ["fragment", "latent"])
def test_the_plain_model_has_the_loss_and_gradients_of_fragment_moe(name):
    torch.manual_seed(0)
    config = FragmentMoeConfig(**MODELS[name]["config"], vocab_size=48, initializer_range=0.2)
    model = FragmentMoeForCausalLM(config)
    peer = peer_plain.build_peer(config, model.state_dict(), is_compiled=False)
    ids, labels = torch.randint(48, (2, 3, 7))
    expected = F.cross_entropy(model(input_ids=ids).logits.flatten(0, 1), labels.flatten())
    actual = peer.loss(ids, labels)
    torch.autograd.backward([expected, actual])
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(peer.embedding.weight.grad, model.get_input_embeddings().weight.grad)
    experts = model.model.layers[-1].mlp.experts
    torch.testing.assert_close(peer.model.blocks[-1].mlp.experts.gate_up.grad, experts.gate_up_proj.grad)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_peers_optimizer_follows_torchs_muon_and_adamw(dtype):
    torch.manual_seed(0)
    start = [torch.randn(shape).to(dtype) / 64 for shape in ((48, 16), (8, 8))]
    ours = [torch.nn.Parameter(tensor.clone()) for tensor in start]
    theirs = [torch.nn.Parameter(tensor.float().clone()) for tensor in start]
    train = TrainConfig(steps=3, global_batch_size=1, optimizer="muon", weight_decay=0.5)
    optimizer = PeerOptimizer(train, ours, {ours[0]: stacked_matrices(48)}, is_compiled=False)
    references = [
        torch.optim.Muon(theirs[:1], lr=0.02, weight_decay=0.5, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(theirs[1:], lr=0.02, weight_decay=0.5, betas=train.betas),
    ]
    for step in range(3):
        for own, other in zip(ours, theirs, strict=True):
            own.grad = torch.randn_like(own) * 10**step  # Without clipping, the last step would dominate.
            other.grad = own.grad.float().clone()
        optimizer.step(0.02)
        torch.nn.utils.clip_grad_norm_(theirs, train.max_grad_norm)
        for reference in references:
            reference.step()
    for own, other, before in zip(ours, theirs, start, strict=True):
        assert (own - other).norm() < 0.04 * (other - before).norm()  # torch's Muon iterates in bf16.
